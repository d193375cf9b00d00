"""``fedkd export``: its options, and ONNX."""

from pathlib import Path

import pytest

from fedkd._utils.file_hashes import hash_files
from fedkd._utils.files import list_files
from fedkd.app.cli.export import export
from fedkd.errors import FedkdError
from fedkd.models.bow.model import BagOfWords
from tests.errors import raises


def test_export_requires_exactly_one_format(tmp_path):
    with raises(FedkdError, key="--onnx"):
        export(tmp_path)
    with raises(FedkdError, key="--job"):
        export(tmp_path, onnx=True, job=True)


@pytest.mark.slow
def test_onnx_export_does_not_modify_the_student_directory(tmp_path, monkeypatch):
    student = tmp_path / "student"
    texts = ["a good day", "a bad day"]
    built = BagOfWords().build(2, seed=0, public_inputs=texts, fit_inputs=texts)
    built.save(student, ("good", "bad"))
    files = hash_files(list_files([student]))
    monkeypatch.chdir(student)
    export(Path(), onnx=True)
    assert (tmp_path / "student-onnx" / "model.onnx").is_file()
    assert hash_files(list_files([student])) == files
