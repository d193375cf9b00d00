"""Results at an fsspec URL."""

from __future__ import annotations

import fsspec
import numpy as np
import pytest

import fedkd
from fedkd._utils.files import write_json
from fedkd._utils.uploads import upload_results
from fedkd.app.experiment.runner import run_scenario
from fedkd.app.tasks.task_type import make_plan
from fedkd.errors import ScenarioError
from tests.errors import raises
from tests.system.small import small


def test_results_are_uploaded_without_client_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    results = run_scenario(small(tmp_path, run={"output_dir": "memory://out", "baselines": False}))
    copy, storage = tmp_path / "copy", fsspec.filesystem("memory")
    storage.get(f"/out/small/{results.folder.name}", str(copy), recursive=True)
    again = fedkd.redistill(results.folder).folder
    assert storage.exists(f"/out/{again.parent.name}/{again.name}/report.html")
    monkeypatch.setenv("FEDKD_CACHE", "off")  # which keeps private embeddings inside the run
    write_json(results.seeds[0].cache.root / "embeddings" / "private", [])
    upload_results(results.folder, "memory://out")
    assert not storage.glob("/out/**/private")
    storage.rm("/out", recursive=True)
    assert (copy / "report.html").read_bytes() == results.report.read_bytes()
    assert list(results.folder.rglob("private.jsonl")) and not list(copy.rglob("private.jsonl"))
    students = fedkd.load_student(copy), results.student
    np.testing.assert_array_equal(*(student.predict_proba(["so happy"]) for student in students))


@pytest.mark.parametrize("start", [make_plan, run_scenario])
@pytest.mark.parametrize("url", ["typo://b", "s3:/b", "http://localhost:1/x", "file:///dev/null/x"])
def test_unusable_url_is_refused_before_any_work(url, start, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with raises(ScenarioError, key="run.output_dir", value=url):
        start(small(tmp_path, run={"output_dir": url}))
    assert not list(tmp_path.iterdir())
