"""End-to-end tests of runs in which the server has labeled data."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedkd._utils.files import read_arrays, read_json
from fedkd._utils.json_lines import read_rows
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import load_scenario
from fedkd.calibration.scaling import Calibration
from fedkd.data.split.server_data import ServerDataset
from fedkd.errors import DataError, ModelError, ScenarioError
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import read_result
from tests.end_to_end.small import Recorder, run, same_result, small, write_server_csv
from tests.errors import events, raises

pytestmark = pytest.mark.slow


def run_with_validation(folder: Path, extra: Sequence[tuple[str, str]] = ()) -> RunDirectory:
    """Run with calibration on the server's dataset, with ``extra`` samples appended to it."""
    server = {"source": str(write_server_csv(folder / "server.csv", extra))}
    method = [{"name": "knot"}, {"name": "kd"}]
    return run(small(folder / "runs", public=True, server=server, method=method))


@pytest.fixture(scope="module")
def validated_run(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """A run that calibrates students on the server's validation set."""
    return run_with_validation(tmp_path_factory.mktemp("validated"))


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory: pytest.TempPathFactory) -> tuple[RunDirectory, Recorder]:
    """A run that uses the server model as a teacher and warm start, and its messages."""
    folder, recorder = tmp_path_factory.mktemp("server"), Recorder()
    server = {"source": str(write_server_csv(folder / "server.csv"))}
    method = [{"name": "kd"}]
    return run(
        small(folder / "runs", public=True, server=server, method=method), tap=recorder
    ), recorder


def test_test_samples_in_server_data_do_not_affect_results(validated_run, tmp_path):
    test_texts = read_rows(validated_run.public / "test.jsonl")["text"]
    contaminated = run_with_validation(tmp_path, [(text.upper(), "anger") for text in test_texts])
    assert same_result(validated_run, contaminated)
    one, two = (
        read_arrays(validated_run.predictions_file),
        read_arrays(contaminated.predictions_file),
    )
    assert {"probs/server-model", "probs/student-server-labels", "probs/kd"} < one.keys()
    assert all(np.array_equal(one[key], two[key]) for key in one | two)
    notes = make_plan(load_scenario(contaminated.scenario)).notes
    (overlap,) = [w for w in notes if getattr(w, "code", None) == "server_data_overlap"]
    assert overlap.details["count"] == len(set(test_texts))
    assert overlap in read_json(contaminated.result)["warnings"]


def test_calibration_on_server_data_lowers_nll_and_ece(tmp_path):
    server_data, method = (
        str(write_server_csv(tmp_path / "server.csv")),
        [{"name": "kd"}, {"name": "knot"}],
    )
    before, after = (
        run(small(tmp_path / str(calibrate), public=True, server=server, method=method))
        for calibrate in (False, True)
        for server in [{"source": server_data, "use_as_teacher": False, "calibrate": calibrate}]
    )
    metrics = [read_json(folder.result)["methods"] for folder in (before, after)]
    for student in ("kd", "knot/mixture/size"):
        uncalibrated, calibrated = (methods[student] for methods in metrics)
        assert calibrated["accuracy"] > uncalibrated["accuracy"] - 0.02  # Intercepts move a few.
        assert uncalibrated["nll"] > calibrated["nll"] and uncalibrated["ece"] > calibrated["ece"]
        record = read_json(after.result)["calibration"][student]
        assert record["temperature"] < 1 and record["prior_source"] == "labels"


def test_calibration_failure_warns_and_run_completes(tmp_path, monkeypatch):
    def fail(*_):
        raise ModelError("The student has no linear output layer.")

    monkeypatch.setattr("fedkd.pipeline.student.apply_calibration", fail)
    server = {"source": str(write_server_csv(tmp_path / "server.csv")), "use_as_teacher": False}
    folder = run(small(tmp_path / "runs", public=True, server=server, method=[{"name": "kd"}]))
    assert events(folder, code="calibration_failed", method="kd")


def test_calibrating_the_student_does_not_affect_its_training_in_later_rounds(tmp_path):
    server_data = str(write_server_csv(tmp_path / "server.csv"))
    accuracies = []
    for calibrate in (False, True):
        server = {
            "source": server_data,
            "use_as_teacher": False,
            "warm_start": False,
            "calibrate": calibrate,
        }
        folder = run(
            small(
                tmp_path / str(calibrate),
                public=True,
                server=server,
                algorithm={"rounds": 2},
                method=[{"name": "cross-entropy"}],
            )
        )
        undo = Calibration.load(folder.student("cross-entropy")).inverse()
        with np.load(folder.predictions_file) as arrays:
            uncalibrated = undo.apply(arrays["probs/cross-entropy"].astype(np.float64))
            accuracies.append(np.mean(uncalibrated.argmax(axis=1) == arrays["y_true"]))
    assert accuracies[0] == pytest.approx(accuracies[1], abs=0.003)


def test_teacher_trained_on_the_server_sends_no_data_to_clients(pretrained, public_run):
    folder, recorder = pretrained
    server_data = ServerDataset.read(folder.server)
    assert len(server_data.validation) == 75
    sent = b"".join(data for *_, data in recorder.messages)
    assert b"indeed" not in sent
    assert sorted(read_json(folder.result)["bytes"]) == sorted(
        read_json(public_run.result)["bytes"]
    )
    assert not list(folder.root.rglob("server/ledger*"))
    for client in read_json(folder.result)["clients"]:
        expected = public_run.transfer_predictions / client / "probs.npy"
        assert (
            folder.transfer_predictions / client / "probs.npy"
        ).read_bytes() == expected.read_bytes()


def test_student_is_warm_started_from_saved_model_trained_on_server_data(tmp_path):
    """With a negligible learning rate, the student must reproduce the server model exactly."""
    server: dict[str, Any] = {"max_samples": 200, "use_as_teacher": False, "calibrate": False}
    student = {"model": "bow", "epochs": 4}
    first = run(small(tmp_path / "one", public=True, server=server, student=student))
    frozen = student | {"learning_rate": 1e-30}
    # Tuning the temperature and calibration would both rescale the student.
    method = [{"name": "knot", "display_name": "knot", "temperature": 1, "calibration": "none"}]
    server["model_path"] = str(first.server / "model")
    folder = run(small(tmp_path / "two", public=True, server=server, student=frozen, method=method))
    with np.load(folder.predictions_file) as arrays:
        assert np.array_equal(arrays["probs/server-model"], arrays["probs/knot"])
    assert read_json(folder.result)["baselines"]["server-model"]["accuracy"] > 0.4


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_saved_model_alone_takes_no_samples_from_the_clients(public_run, tmp_path, secure):
    server = {"model_path": str(public_run.student("cross-entropy"))}
    tables = {"method": [{"name": "cross-entropy"}], "privacy": {"secure_aggregation": secure}}
    folder = run(small(tmp_path, public=True, server=server, **tables))
    result, without_server = (read_result(each) for each in (folder, public_run))
    assert result.train_sizes == without_server.train_sizes
    assert not ServerDataset.read(folder.server).samples
    assert "server-model" in result.baselines and "student-server-labels" not in result.baselines
    assert result.methods["cross-entropy"]["accuracy"] > 0.4


def test_best_validation_loss_is_at_most_initial_loss(pretrained):
    folder, _ = pretrained
    for student in folder.students.iterdir():
        losses = read_json(student / "history.json")["val_loss"]
        assert min(losses) <= losses[0]


@pytest.mark.parametrize(
    ("tables", "error", "key"),
    [
        (
            {"method": [{"name": "lelp"}], "teacher": {"hidden_size": 8}},
            ScenarioError,
            "method.0.name",
        ),
        ({"server": {"max_samples": 3}}, DataError, "server.max_samples"),
        ({"server": {}}, DataError, "server.max_samples"),
    ],
)
def test_plan_rejects_invalid_server_settings(tmp_path, tables, error, key):
    with raises(error, key=key):
        make_plan(small(tmp_path, public=True, **{"server": {"max_samples": 100}} | tables))


def test_plan_rejects_server_checkpoint_with_wrong_architecture_or_classes(public_run, tmp_path):
    server = {"max_samples": 100, "model_path": str(public_run.student("cross-entropy"))}
    with raises(ModelError, key="server.model_path", code="model_type_mismatch"):
        make_plan(small(tmp_path, public=True, server=server, student={"model": "transformer"}))
    student = {"model": "bow", "hidden_size": 8}
    make_plan(small(tmp_path, public=True, server=server, student=student))
    clients = {"count": 4, "partition": {"by": "domain"}, "evaluate_student": True}
    make_plan(small(tmp_path, public=True, server=server, clients=clients))
    with raises(ModelError, key="server.model_path", code="architecture_mismatch"):
        make_plan(small(tmp_path, public=True, server=server, clients=clients, student=student))
    labels = {"keep": ["joy", "anger", "sadness"]}
    with raises(ModelError, key="server.model_path", code="class_mismatch"):
        make_plan(small(tmp_path, public=True, server=server, labels=labels))
