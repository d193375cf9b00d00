"""``fedkd export``: plots and ONNX."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from fedkd._utils.files import hash_files, list_files
from fedkd.app.cli.export import export
from fedkd.app.tasks.task_type import task_from_results
from fedkd.errors import DataError, FedkdError
from fedkd.federation.run_directory import lock_run_directory
from fedkd.models.bow.model import BagOfWords
from tests.errors import raises
from tests.report.fake_run import write_fake_run


@pytest.fixture(scope="module")
def run(tmp_path_factory) -> Path:
    folder = write_fake_run(tmp_path_factory.mktemp("runs") / "stars" / "0123456789ab", rows=60)
    task_from_results(folder).write_report(folder)
    return folder


@pytest.mark.parametrize("to", ["csv", "parquet"])
def test_table_formats_are_refused(run, to):
    with raises(FedkdError, key="--to", value=to):
        export(run, to=to)


@pytest.mark.parametrize("to", ["svg", "pdf"])
@pytest.mark.slow
def test_plot_export_is_deterministic(run, tmp_path, to):
    for name in ("one", "two"):
        export(run, tmp_path / f"{name}.{to}", to=to)
    one, two = ((tmp_path / f"{name}.{to}").read_bytes() for name in ("one", "two"))
    assert one == two and one.startswith(b"%PDF" if to == "pdf" else b"<?xml")


def test_export_rejects_a_run_in_progress(run, tmp_path):
    with lock_run_directory(run), raises(DataError, key="run", value=str(run)):
        export(run, tmp_path / "metrics.svg", to="svg")


@pytest.mark.parametrize("to", ["svg", "pdf"])
def test_export_rejects_unwritable_paths(run, tmp_path, to):
    (tmp_path / "taken").touch()
    for file in (tmp_path, tmp_path / "taken" / "below"):
        with raises(FedkdError, code="not_writable", value=str(file)):
            export(run, file, to=to)


def test_metrics_export_requires_a_run_and_exactly_one_format(run, tmp_path):
    (tmp_path / "fedkd.json").write_text("{}")
    with raises(DataError, key="folder", value=str(tmp_path)):
        export(tmp_path, to="svg")
    with raises(FedkdError, key="--to", value=None):
        export(run)
    with raises(FedkdError, key="--to", value="svg"):
        export(run, to="svg", onnx=True)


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


def test_svg_export_has_method_and_metric_names_as_text(run, tmp_path):
    export(run, tmp_path / "figure.svg", to="svg")
    texts = re.findall(r"<text[^>]*>([^<]+)</text>", (tmp_path / "figure.svg").read_text())
    summary = json.loads((run / "summary.json").read_text())
    methods = [name for name in summary["methods"] if "entropy-matched" not in name]
    assert [text for text in texts if text in summary["methods"]] == methods
    assert {"Accuracy ↑", "Semantic distance ↓"} <= set(texts)
