"""Simulated clients decode and check a student once, and never see each other's changes."""

import shutil
from unittest import mock

import numpy as np
import pytest
import torch

from clients import received_student
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.federation.client_view import ReceivedStudent
from fedkd.models import decoded
from fedkd.models.bow.model import BagOfWords
from fedkd.models.safe_load import weights_hash
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training.trainer import predict_logits
from tests.cache.tiny import VALIDATED_SIZE, outcome, tiny, write_data
from tests.end_to_end.small import run

ROWS = TableRows.from_columns({"x": np.arange(9.0), "job": list("abc") * 3}, "rows", None)
TEXTS = Texts(["good food", "bad food", "good mood"])
STUDENTS = [(MLP(hidden_sizes=(4,)), ROWS), (BagOfWords(num_features=64), TEXTS)]


def save(folder, settings, inputs):
    student = settings.build(2, seed=0, public_inputs=inputs, fit_inputs=inputs)
    generator = torch.Generator().manual_seed(0)
    for weight in student.module.parameters():
        weight.data.normal_(generator=generator)
    folder.mkdir()
    student.save(folder, ["no", "yes"])
    return predict_logits(student, inputs)


def receive(folder, settings, *, is_simulated=True):
    sha256 = weights_hash(folder)
    return ReceivedStudent(settings, sha256, folder, folder.parent, _is_simulated=is_simulated)


@pytest.mark.parametrize(("settings", "inputs"), STUDENTS)
def test_clients_share_the_work_but_not_their_changes(settings, inputs, tmp_path, monkeypatch):
    expected = save(tmp_path / "first", settings, inputs)
    shutil.copytree(tmp_path / "first", tmp_path / "second")
    for name in ("load_for_training", "predict_logits"):
        monkeypatch.setattr(decoded, name, mock.Mock(wraps=getattr(decoded, name)))
    for name in ("first", "second"):
        student = receive(tmp_path / name, settings)
        copy, logits = student.load(), student.logits(inputs)
        np.testing.assert_allclose(predict_logits(copy, inputs), expected, rtol=1e-5)
        np.testing.assert_allclose(logits, expected, rtol=1e-5)
        logits[:] = 0
        for weight in copy.module.parameters():
            weight.data.zero_()
    assert decoded.load_for_training.call_count == decoded.predict_logits.call_count == 1
    np.testing.assert_allclose(student.logits(inputs[1:]), expected[1:], rtol=1e-5)


def test_equal_weights_with_other_preprocessing_are_another_student(tmp_path):
    settings = MLP(hidden_sizes=())
    renamed = TableRows.from_columns({"x": np.arange(9.0), "job": list("def") * 3}, "rows", None)
    for name, rows in {"first": ROWS, "second": renamed}.items():
        expected = save(tmp_path / name, settings, rows)
        np.testing.assert_allclose(receive(tmp_path / name, settings).logits(rows), expected)
    assert weights_hash(tmp_path / "first") == weights_hash(tmp_path / "second")


def test_deployed_client_reads_its_own_files(tmp_path, monkeypatch):
    settings, rows = STUDENTS[0]
    expected = save(tmp_path / "student", settings, rows)
    monkeypatch.setattr(decoded, "decode_student", None)
    student = receive(tmp_path / "student", settings, is_simulated=False)
    np.testing.assert_allclose(student.logits(rows), expected)


@pytest.mark.slow
def test_checking_each_student_once_changes_no_result(tmp_path, monkeypatch):
    check = mock.Mock(wraps=received_student.load_untrusted_weights)
    monkeypatch.setattr(received_student, "load_untrusted_weights", check)

    def simulate(name):
        check.reset_mock()
        (folder := tmp_path / name).mkdir()
        write_data(folder / "data.csv", seed=7, size=VALIDATED_SIZE)
        changes = {"algorithm": {"name": "anchored", "rounds": 2}, "run.n_jobs": 1}
        return outcome(run(tiny(folder, changes, public=True))), check.call_count

    shared, num_shared = simulate("shared")
    for module in (received_student, decoded):
        monkeypatch.setattr(module, "has_frozen_features", lambda _: False)
    separate, num_separate = simulate("separate")

    assert 0 < 3 * num_shared <= num_separate
    for key in ("methods", "ledger"):
        assert shared[key] == separate[key]
