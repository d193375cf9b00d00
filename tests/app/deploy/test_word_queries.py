"""Deployments of topic models that are queried with words."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedkd._utils.files import read_json
from fedkd.app.report.topics.topic_page import write_topic_report
from fedkd.app.run.runner import run_scenario
from fedkd.errors import PolicyError
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.topic_deployment import NAMES, make_topic_deployment
from tests.errors import raises
from tests.topics.small_run import small_word_queries


@pytest.mark.slow
def test_deployment_without_documents_needs_consent_and_matches_simulation(tmp_path: Path) -> None:
    scenario = small_word_queries(tmp_path / "runs")
    inline = run_scenario(scenario).seeds[0]
    folder = make_topic_deployment(tmp_path, scenario, inline)
    no_source = ["data.source=[]", "topics.preprocessing={stop_words=false, min_word_length=1}"]
    job = submit(folder, *no_source)
    assert not job.public[0].transfer and not job.public[0].test
    client = folder / "clients" / NAMES[0]
    with raises(PolicyError, key="allow.exact_statistics"):
        approve(client)
    for name in NAMES:
        file = folder / "clients" / name / "policy.toml"
        file.write_text(f"allow = ['defaults', 'exact_statistics']\n{file.read_text()}")
    job = submit(folder, *no_source)
    notices = [line for line in approve(client) if getattr(line, "code", "") == "release"]
    assert "word_answers" in {notice.details["kind"] for notice in notices}
    run = run_job(folder, job)
    result, expected = read_json(run.result), read_json(inline.result)
    assert result["hashes"] == expected["hashes"]
    assert result["methods"]["topics"]["npmi"] is None
    assert write_topic_report(run.root.parent).is_file()
