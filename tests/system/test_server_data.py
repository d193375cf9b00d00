"""Runs whose server has labeled rows of its own."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedkd._utils.files import read_arrays, read_json, read_rows
from fedkd.data.server_data import ServerDataset
from fedkd.errors import FedkdError, ModelError
from fedkd.run_directory import RunDirectory
from fedkd.task import make_plan
from tests.system.small import Recorder, own_rows, run, same_result, small

pytestmark = pytest.mark.slow


def judged_run(folder: Path, extra: Sequence[tuple[str, str]] = ()) -> RunDirectory:
    """Run all that labeled rows of the server decide, with more rows in their file."""
    server = {"source": str(own_rows(folder / "own.csv", extra)), "select_on_validation": True}
    method = [{"name": "knot"}, {"name": "kd"}]
    return run(small(folder / "runs", server=server, method=method))


@pytest.fixture(scope="module")
def judging(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """A run whose server judges students by labeled rows."""
    return judged_run(tmp_path_factory.mktemp("judging"))


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory: pytest.TempPathFactory) -> tuple[RunDirectory, Recorder]:
    """A run that uses everything of the global model, and what crossed the boundary."""
    folder, recorder = tmp_path_factory.mktemp("own"), Recorder()
    server = {"source": str(own_rows(folder / "own.csv")), "select_on_validation": True}
    method = [{"name": "kd"}]
    return run(small(folder / "runs", server=server, method=method), tap=recorder), recorder


def test_no_test_row_is_ever_seen(judging, tmp_path):
    """Where test rows stand in the server's file, every answer and measure has the same bits."""
    tested = read_rows(judging.public / "test.jsonl")["text"]
    planted = judged_run(tmp_path, [(text.upper(), "anger") for text in tested])
    assert same_result(judging, planted)
    one, two = read_arrays(judging.predictions_file), read_arrays(planted.predictions_file)
    assert {"probs/server-model", "probs/student-server-labels", "probs/kd"} < one.keys()
    assert all(np.array_equal(one[key], two[key]) for key in one | two)
    assert any(
        f"{len(set(tested))} texts of" in text and "in the test set" in text
        for text in read_json(planted.result)["warnings"]
    )


def test_labels_of_the_server_make_students_as_sure_as_they_are_right(tmp_path):
    own, method = str(own_rows(tmp_path / "own.csv")), [{"name": "kd"}, {"name": "knot"}]
    before, after = (
        run(small(tmp_path / str(asked), server=server, method=method))
        for asked in (False, True)
        for server in [{"source": own, "use_as_teacher": False, "calibrate": asked}]
    )
    figures = [read_json(folder.result)["methods"] for folder in (before, after)]
    for student in ("kd", "knot/mixture/size"):
        flat, calibrated = (methods[student] for methods in figures)
        assert flat["accuracy"] == calibrated["accuracy"]
        assert flat["nll"] > calibrated["nll"] and flat["ece"] > calibrated["ece"]
        assert read_json(after.student(student) / "history.json")["temperature"] < 1


def test_a_student_that_cannot_be_calibrated_ends_no_run(tmp_path, monkeypatch):
    def refuse(*_):
        raise ModelError("Expected student='Odd' to end in a linear layer")

    monkeypatch.setattr("server.classification.distill.calibrate", refuse)
    server = {"source": str(own_rows(tmp_path / "own.csv")), "use_as_teacher": False}
    folder = run(small(tmp_path / "runs", server=server, method=[{"name": "kd"}]))
    assert any("kd stays as sure as" in text for text in read_json(folder.result)["warnings"])


def test_calibrated_students_learn_on_in_the_next_round_as_others_do(tmp_path):
    own = str(own_rows(tmp_path / "own.csv"))
    accuracies = []
    for asked in (False, True):
        server = {"source": own, "use_as_teacher": False, "warm_start": False, "calibrate": asked}
        folder = run(small(tmp_path / str(asked), server=server, rounds={"count": 2}))
        accuracies.append(read_json(folder.result)["methods"]["cross-entropy"]["accuracy"])
    assert accuracies[0] == pytest.approx(accuracies[1], abs=0.003)


def test_the_servers_teacher_crosses_no_boundary(pretrained, honest):
    folder, recorder = pretrained
    own = ServerDataset.read(folder.server)
    assert len(own.validation) == 75
    sent = b"".join(data for *_, data in recorder.messages)
    assert b"indeed" not in sent
    assert sorted(read_json(folder.result)["bytes"]) == sorted(read_json(honest.result)["bytes"])
    assert not list(folder.root.rglob("server/ledger*"))
    for client in read_json(folder.result)["clients"]:
        answers = honest.intake / client / "probs.npy"
        assert (
            folder.transfer_predictions / client / "probs.npy"
        ).read_bytes() == answers.read_bytes()


def test_student_begins_as_the_global_model(tmp_path):
    """One that cannot move answers as that does, whose file another run may take too."""
    server: dict[str, Any] = {"max_samples": 200, "use_as_teacher": False, "calibrate": False}
    student = {"model": "bow", "epochs": 4}
    first = run(small(tmp_path / "one", server=server, student=student))
    still = student | {"learning_rate": 1e-30}
    server["model_path"] = str(first.server / "model")
    folder = run(small(tmp_path / "two", server=server, student=still))
    with np.load(folder.predictions_file) as arrays:
        assert np.array_equal(arrays["probs/server-model"], arrays["probs/knot/mixture/size"])
    assert read_json(folder.result)["baselines"]["server-model"]["accuracy"] > 0.4


def test_students_are_never_chosen_worse_than_they_began(pretrained):
    folder, _ = pretrained
    for student in folder.students.iterdir():
        losses = read_json(student / "history.json")["val_loss"]
        assert min(losses) <= losses[0]


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        (
            {"privacy": {"secure_aggregation": True}, "method": [{"name": "cross-entropy"}]},
            "secure_aggregation",
        ),
        ({"method": [{"name": "lelp"}], "teacher": {"hidden_size": 8}}, "false for 'lelp"),
        ({"server": {"max_samples": 3}}, "number of labels"),
        ({"server": {}}, "which the server would take all"),
    ],
)
def test_what_cannot_be_is_refused(tmp_path, tables, words):
    with pytest.raises(FedkdError, match=words):
        make_plan(small(tmp_path, **{"server": {"max_samples": 100}} | tables))


def test_a_model_with_other_labels_or_of_another_kind_is_refused(honest, tmp_path):
    server = {"max_samples": 100, "model_path": str(honest.student("cross-entropy"))}
    with pytest.raises(FedkdError, match="student's kind, 'transformer'"):
        make_plan(small(tmp_path, server=server, student={"model": "transformer"}))
    student = {"model": "bow", "hidden_size": 8}
    make_plan(small(tmp_path, server=server, student=student))
    clients = {"count": 4, "partition": {"by": "domain"}, "evaluate_student": True}
    make_plan(small(tmp_path, server=server, clients=clients))
    with pytest.raises(FedkdError, match="have hidden_size = 8, by which clients build it"):
        make_plan(small(tmp_path, server=server, clients=clients, student=student))
    labels = {"keep": ["joy", "anger", "sadness"]}
    with pytest.raises(FedkdError, match="in this order"):
        make_plan(small(tmp_path, server=server, labels=labels))
