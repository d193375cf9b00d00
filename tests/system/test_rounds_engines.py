"""Rounds on Ray and on real machines: the bits of the inline engine, whoever refuses the digest."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedkd._utils.files import read_json, read_jsonl
from fedkd.deploy.submit import run_remote
from fedkd.engines.placement import detect_resources
from fedkd.privacy.ledger import comparable_fields
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from tests.system.deployment import CLIENTS, deployed
from tests.system.small import run, same_result, small

pytestmark = pytest.mark.slow


def three_rounds(out: Path, **where: object) -> Scenario:
    """Return three rounds in which the last client never learns from the others.

    All learn rows of the server's first, and measure the last student.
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
        run={"output_dir": str(out), "chunk_size": 100} | where,
    )


@pytest.fixture(scope="module")
def inline(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    return run(three_rounds(tmp_path_factory.mktemp("inline")))


def check_same(one: RunDirectory, two: RunDirectory) -> None:
    assert same_result(one, two)
    first, second = (read_json(folder.result)["rounds"] for folder in (one, two))
    assert [r["clients"] for r in first] == [r["clients"] for r in second]
    assert student_figures(one) == student_figures(two)


def student_figures(folder: RunDirectory) -> dict[str, dict[str, float]]:
    """Return what each client has found the last student to be worth."""
    clients = read_json(folder.result)["clients"]
    return {name: figures["student"] for name, figures in clients.items()}


def test_who_refuses_stays_as_it_was_and_the_rounds_go_on(inline: RunDirectory) -> None:
    figures = [round_["clients"] for round_ in read_json(inline.result)["rounds"]]
    assert figures[0]["work"] == figures[2]["work"] and figures[0]["food"] != figures[2]["food"]
    refused = [e["client"] for e in inline.records("ledger") if "refused" in e["metric_names"]]
    assert refused == ["work", "work"]
    assert any("work learns from no digest" in warning for warning in inline.warnings())


@pytest.mark.parametrize("actors", [1, 2])
def test_ray_gives_the_same_bits(actors: int, inline: RunDirectory, tmp_path: Path) -> None:
    cpus = max(detect_resources().cores / actors, 0.5)
    cpus = cpus if cpus < 1 else int(cpus)
    check_same(inline, run(three_rounds(tmp_path, backend="ray", resources={"num_cpus": cpus})))


def test_real_machines_give_the_same_bits(tmp_path: Path) -> None:
    with deployed(tmp_path, three_rounds(tmp_path / "runs")) as here:
        (done,) = run_remote(here.scenario, here.address, here.ca, here.token)
        remote = RunDirectory(here.server / Path(done.folder))
        hashes = [read_json(folder.result)["hashes"] for folder in (here.inline, remote)]
        assert hashes[0] == hashes[1]
        assert student_figures(here.inline) == student_figures(remote)
        own = []
        for name in CLIENTS:
            own += map(comparable_fields, read_jsonl(here.client(name) / "state/ledger.jsonl"))
        server = list(map(comparable_fields, remote.records("ledger")))
        assert sorted(server, key=str) == sorted(own, key=str)
        assert sum("refused" in entry["metric_names"] for entry in own) == 2
