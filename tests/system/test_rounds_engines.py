"""Equivalence of multi-round runs across the inline and remote backends."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedkd._utils.files import read_json, read_jsonl
from fedkd.deploy.submit import run_remote
from fedkd.privacy.ledger import comparable_fields
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from tests.errors import events
from tests.system.deployment import CLIENTS, deployed
from tests.system.small import run, same_result, small

pytestmark = pytest.mark.slow


def three_rounds(out: Path, **run_options: object) -> Scenario:
    """Return a three-round scenario in which the last client opts out of co-distillation.

    All clients pretrain on the server's data and evaluate the final student.
    """
    return small(
        out,
        method=[{"name": "cross-entropy"}],
        rounds={"count": 3, "consensus": "personalized"},
        clients={"count": 4, "partition": {"by": "domain"}, "evaluate_student": True},
        server={
            "max_samples": 100,
            "use_as_teacher": False,
            "warm_start": False,
            "pretrain_teachers": True,
        },
        privacy={"override": [{"clients": ["work"], "allow_codistillation": False}]},
        run={"output_dir": str(out), "chunk_size": 100} | run_options,
    )


@pytest.fixture(scope="module")
def inline(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    return run(three_rounds(tmp_path_factory.mktemp("inline")))


def assert_same_run(expected: RunDirectory, actual: RunDirectory) -> None:
    assert same_result(expected, actual)
    first, second = (read_json(folder.result)["rounds"] for folder in (expected, actual))
    assert [r["clients"] for r in first] == [r["clients"] for r in second]
    assert student_metrics(expected) == student_metrics(actual)


def student_metrics(folder: RunDirectory) -> dict[str, dict[str, float]]:
    """Return the final student's metrics on each client's local test set."""
    clients = read_json(folder.result)["clients"]
    return {name: metrics["student"] for name, metrics in clients.items()}


def test_client_declining_codistillation_keeps_teacher_while_others_train(
    inline: RunDirectory,
) -> None:
    metrics = [round_["clients"] for round_ in read_json(inline.result)["rounds"]]
    assert metrics[0]["work"] == metrics[2]["work"] and metrics[0]["food"] != metrics[2]["food"]
    refused = [e["client"] for e in inline.records("ledger") if "refused" in e["metric_names"]]
    assert refused == ["work", "work"]
    assert events(inline, code="consensus_refused", key="allow_codistillation")


def test_multi_round_deployment_matches_inline(tmp_path: Path) -> None:
    with deployed(tmp_path, three_rounds(tmp_path / "runs")) as deployment:
        (submitted,) = run_remote(
            deployment.scenario, deployment.address, deployment.ca, deployment.token
        )
        remote = RunDirectory(deployment.server / submitted)
        hashes = [read_json(folder.result)["hashes"] for folder in (deployment.inline, remote)]
        assert hashes[0] == hashes[1]
        assert student_metrics(deployment.inline) == student_metrics(remote)
        entries = []
        for name in CLIENTS:
            entries += map(
                comparable_fields, read_jsonl(deployment.client(name) / "state/ledger.jsonl")
            )
        server = list(map(comparable_fields, remote.records("ledger")))
        assert sorted(server, key=str) == sorted(entries, key=str)
        assert sum("refused" in entry["metric_names"] for entry in entries) == 2
