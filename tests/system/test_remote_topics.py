"""Equivalence of topic modeling runs across the inline and remote backends."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import read_json, read_jsonl
from fedkd.deploy.submit import run_remote
from fedkd.experiment.runner import run_scenario
from fedkd.privacy.ledger import comparable_fields
from fedkd.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.topics.report.page import write_topic_report
from tests.system.deployment import deployed
from tests.topics.small_run import small_topics

pytestmark = pytest.mark.slow
NAMES = ("client-0", "client-1", "client-2")
HETEROGENEOUS_TEACHERS = {
    "num_topics": 5,
    "hidden_sizes": [12],
    "epochs": 2,
    "override": [{"clients": [1], "num_topics": 4, "inputs": "bow"}],
}


def make_scenario(out: Path) -> Scenario:
    """Return a two-round scenario with heterogeneous teachers."""
    run = {"output_dir": str(out), "chunk_size": 4096, "backoff": 0.0}
    return small_topics(
        out, topics={"teacher": HETEROGENEOUS_TEACHERS}, rounds={"count": 2}, run=run
    )


def assert_same_run(expected: RunDirectory, actual: RunDirectory) -> None:
    assert read_json(expected.result)["hashes"] == read_json(actual.result)["hashes"]
    paths = sorted(
        p.relative_to(expected.transfer_predictions)
        for p in expected.transfer_predictions.glob("*/*.npz")
    )
    # Each client sends its vocabulary once, then a summary and one chunk per round.
    assert len(paths) == 5 * len(NAMES)
    for path in paths:
        with (
            np.load(expected.transfer_predictions / path) as first,
            np.load(actual.transfer_predictions / path) as second,
        ):
            assert first.files == second.files
            assert all(first[n].tobytes() == second[n].tobytes() for n in first.files)


def test_topic_run_is_identical_across_backends(tmp_path: Path) -> None:
    inline = run_scenario(make_scenario(tmp_path / "inline")).seeds[0]
    with deployed(tmp_path, make_scenario(tmp_path / "remote"), inline, NAMES) as deployment:
        (submitted,) = run_remote(
            deployment.scenario, deployment.address, deployment.ca, deployment.token
        )
        run = RunDirectory(deployment.server / submitted)
        assert_same_run(inline, run)
        assert write_topic_report(run.root.parent).is_file()
        ledgers = [deployment.client(name) / "state/ledger.jsonl" for name in NAMES]
    check_ledgers_match(compare_ledgers(run.root, ledgers))
    entries = [repr(comparable_fields(entry)) for ledger in ledgers for entry in read_jsonl(ledger)]
    assert sorted(entries) == sorted(
        repr(comparable_fields(entry)) for entry in run.records("ledger")
    )
    assert not list(deployment.server.rglob("private.jsonl"))
