"""Topic models on the inline engine, on Ray and on real machines: the same bytes, one student."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import read_json, read_jsonl
from fedkd.deploy.submit import run_remote
from fedkd.engines.placement import detect_resources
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
UNLIKE = {
    "num_topics": 5,
    "hidden_sizes": [12],
    "epochs": 2,
    "override": [{"clients": [1], "num_topics": 4, "inputs": "bow"}],
}


def scenario_at(out: Path, actors: int | None = None) -> Scenario:
    """Return three clients, unlike in their models, in two rounds, on Ray with so many actors."""
    run = {"output_dir": str(out), "chunk_size": 4096, "backoff": 0.0}
    if actors is not None:
        run |= {"backend": "ray", "resources": {"num_cpus": detect_resources().cores / actors}}
    return small_topics(out, topics={"teacher": UNLIKE}, rounds={"count": 2}, run=run)


def same(one: RunDirectory, two: RunDirectory) -> None:
    assert read_json(one.result)["hashes"] == read_json(two.result)["hashes"]
    answers = sorted(
        p.relative_to(one.transfer_predictions) for p in one.transfer_predictions.glob("*/*.npz")
    )
    # Words of each client, and a summary and one block in each round.
    assert len(answers) == 5 * len(NAMES)
    for answer in answers:
        with (
            np.load(one.transfer_predictions / answer) as mine,
            np.load(two.transfer_predictions / answer) as theirs,
        ):
            assert mine.files == theirs.files
            assert all(mine[n].tobytes() == theirs[n].tobytes() for n in mine.files)


def test_same_topics_inline_on_ray_and_on_real_machines(tmp_path: Path) -> None:
    inline = run_scenario(scenario_at(tmp_path / "inline")).seeds[0]
    same(inline, run_scenario(scenario_at(tmp_path / "ray", 2)).seeds[0])
    with deployed(tmp_path, scenario_at(tmp_path / "remote"), inline, NAMES) as here:
        (done,) = run_remote(here.scenario, here.address, here.ca, here.token)
        run = RunDirectory(here.server / Path(done.folder))
        same(inline, run)
        assert write_topic_report(run.root.parent).is_file()
        ledgers = [here.client(name) / "state/ledger.jsonl" for name in NAMES]
    check_ledgers_match(compare_ledgers(run.root, ledgers))
    own = [repr(comparable_fields(entry)) for ledger in ledgers for entry in read_jsonl(ledger)]
    assert sorted(own) == sorted(repr(comparable_fields(entry)) for entry in run.records("ledger"))
    assert not list(here.server.rglob("private.jsonl"))
