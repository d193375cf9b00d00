"""What results tell of a run, added up from its records."""

from __future__ import annotations

import numpy as np

from fedkd.methods.baselines import CrossEntropy
from fedkd.methods.knot import KNOT
from fedkd.run_directory import RunDirectory
from fedkd.scenario.aggregation import AggregationConfig
from server.classification.result import sharpness_controls
from server.classification.round import RoundOutcome
from server.result import link_main_student, stage_seconds, student_hash, traffic_totals


def test_bytes_of_a_node_become_those_of_its_client(tmp_path):
    folder = RunDirectory(tmp_path)
    for client, direction, count in (("node-1", "down", 5), ("node-1", "up", 7), ("b", "up", 1)):
        folder.log("wire", {"client": client, "direction": direction, "bytes": count})
    folder.log("wire", {"alias": "node-1", "client": "a"})
    folder.log("wire", {"client": "a", "direction": "up", "bytes": 10})
    assert traffic_totals(folder) == {"a": {"up": 17, "down": 5}, "b": {"up": 1, "down": 0}}


def test_seconds_of_a_stage_add_up_over_attempts(tmp_path):
    folder = RunDirectory(tmp_path)
    folder.warn("no stage")
    for stage, seconds in (("clients", 1.5), ("distill", 1.0), ("clients", 0.25)):
        folder.log("events", {"event": "stage", "stage": stage, "seconds": seconds})
    assert stage_seconds(folder) == {"clients": 1.75, "distill": 1.0}


def test_a_student_s_digest_is_of_what_makes_it_up(tmp_path):
    folder = RunDirectory(tmp_path)
    home = folder.student("knot/sum")
    home.mkdir(parents=True)
    (home / "model.safetensors").write_bytes(b"weights")
    digest = student_hash(folder, "knot/sum")
    (home / "predictions.npz").write_bytes(b"beside it")
    assert student_hash(folder, "knot/sum") == digest
    (home / "config.json").write_text("{}")
    assert student_hash(folder, "knot/sum") != digest
    link_main_student(folder, "knot/sum")
    link_main_student(folder, "another")
    assert (tmp_path / "student" / "config.json").is_file()


def test_knot_is_held_against_cross_entropy_of_the_same_targets(tmp_path):
    as_they_came = {"aggregation": AggregationConfig(prior_correction="none")}
    methods = (CrossEntropy(), CrossEntropy(**as_they_came), KNOT(), KNOT(**as_they_came))
    students = {m.key: np.eye(4)[[k]] * 0.6 + 0.1 for k, m in enumerate(methods)}
    outcome = RoundOutcome(RunDirectory(tmp_path), methods, None, None, None, students, {})
    favourites = {key: int(p.argmax()) for key, p in sharpness_controls(outcome).items()}
    assert favourites == {
        "entropy-matched/knot/mixture/size": 0,
        "entropy-matched/knot/mixture/size/prior_correction-none": 1,
    }
