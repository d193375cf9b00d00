"""Tests for building a run's result from its logs and files."""

import numpy as np

from fedkd.aggregation.config import AggregationOverride
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods.baselines import CrossEntropy
from fedkd.methods.knot import KNOT
from server.evaluation.classifier_scores import sharpness_controls
from server.evaluation.result_file import (
    link_main_student,
    model_files_hash,
    stage_seconds,
    traffic_totals,
)


def test_network_traffic_totals_map_flower_nodes_to_client_names(tmp_path):
    folder = RunDirectory(tmp_path)
    for client, direction, count in (("node-1", "down", 5), ("node-1", "up", 7), ("b", "up", 1)):
        folder.log("wire", {"client": client, "direction": direction, "bytes": count})
    folder.log("wire", {"alias": "node-1", "client": "a"})
    folder.log("wire", {"client": "a", "direction": "up", "bytes": 10})
    assert traffic_totals(folder) == {"a": {"up": 17, "down": 5}, "b": {"up": 1, "down": 0}}


def test_stage_seconds_are_summed_over_attempts(tmp_path):
    folder = RunDirectory(tmp_path)
    folder.warn("no stage")
    for stage, seconds in (("clients", 1.5), ("distill", 1.0), ("clients", 0.25)):
        folder.log("events", {"event": "stage", "stage": stage, "seconds": seconds})
    assert stage_seconds(folder) == {"clients": 1.75, "distill": 1.0}


def test_student_hash_covers_only_model_files(tmp_path):
    folder = RunDirectory(tmp_path)
    student_dir = folder.student("knot/sum")
    student_dir.mkdir(parents=True)
    (student_dir / "model.safetensors").write_bytes(b"weights")
    original_hash = model_files_hash(folder, "knot/sum")
    (student_dir / "predictions.npz").write_bytes(b"predictions")
    assert model_files_hash(folder, "knot/sum") == original_hash
    (student_dir / "config.json").write_text("{}")
    assert model_files_hash(folder, "knot/sum") != original_hash
    link_main_student(folder, "knot/sum")
    link_main_student(folder, "another")
    assert (tmp_path / "student" / "config.json").is_file()


def test_entropy_matched_baseline_uses_cross_entropy_student_with_same_aggregation(tmp_path):
    uncorrected = {"aggregation": AggregationOverride(prior_correction="none")}
    methods = (CrossEntropy(), CrossEntropy(**uncorrected), KNOT(), KNOT(**uncorrected))
    students = {m.key: np.eye(4)[[k]] * 0.6 + 0.1 for k, m in enumerate(methods)}
    controls = sharpness_controls(methods, students, RunDirectory(tmp_path))
    predicted = {key: int(p.argmax()) for key, p in controls.items()}
    assert predicted == {
        "entropy-matched/knot/mixture/size": 0,
        "entropy-matched/knot/mixture/size/prior_correction-none": 1,
    }
