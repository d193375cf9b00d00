"""Clients' teachers learn labeled rows of the server's before their own, as in FedMD."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Message

from fedkd._utils.files import read_json
from fedkd.errors import ScenarioError
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.task import make_plan
from tests.system.small import PowerCutError, own_rows, run, same_result, small

SERVER: dict[str, Any] = {"use_as_teacher": False, "warm_start": False, "pretrain_teachers": True}


def pretrained(out: Path, **changes: Any) -> Scenario:
    """Return a scenario whose last client takes no rows; the others learn 225 of the server's."""
    server = SERVER | {"source": str(own_rows(out.parent / "own.csv"))}
    privacy = {"override": [{"clients": ["work"], "allow_pretraining": False}]}
    method = [{"name": "cross-entropy"}]
    return small(out, **{"server": server, "privacy": privacy, "method": method} | changes)


@pytest.fixture(scope="module")
def taught(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    return run(pretrained(tmp_path_factory.mktemp("taught") / "runs"))


def accuracies(folder: RunDirectory) -> dict[str, float]:
    """Return what each teacher reaches on the test rows of all clients."""
    references = read_json(folder.result)["baselines"]
    return {name: r["accuracy"] for name, r in references.items() if name.startswith("teacher/")}


def test_teachers_know_more_than_their_own_rows(taught, honest):
    before, after = accuracies(honest), accuracies(taught)
    assert after.pop("teacher/work") == before.pop("teacher/work")
    assert all(after[name] > before[name] + 0.05 for name in before)
    assert any("work learned no rows of the server's" in text for text in taught.warnings())


def test_a_server_that_was_stopped_sends_the_rest(taught, tmp_path):
    def cut(direction: str, message: Message, data: bytes) -> None:
        if message.metadata.message_type == "query.labeled":
            sent.append(message)
            if len(sent) == 11:  # in the second of four blocks
                raise PowerCutError

    sent: list[Message] = []
    scenario = pretrained(tmp_path / "runs")
    with pytest.raises(PowerCutError):
        run(scenario, tap=cut)
    assert same_result(taught, run(scenario))


def test_rounds_may_ask_about_other_rows_where_the_server_has_no_teacher(tmp_path):
    folder = run(pretrained(tmp_path / "runs", rounds={"count": 2, "samples_per_round": 70}))
    intake = folder.at_round(1).transfer_predictions
    assert all(len(np.load(client / "probs.npy")) == 70 for client in intake.iterdir())


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"server": SERVER | {"model_path": "student"}}, "its rows only judge"),
        (
            {"teacher": {"hidden_size": 8, "override": [{"clients": [1], "num_subclasses": 2}]}},
            r"teacher\.override\.0\.num_subclasses=2 to be absent where teachers learn more",
        ),
        (
            {
                "privacy": {
                    "epsilon": 9,
                    "mechanism": {"name": "pate"},
                }
            },
            r"privacy\.mechanism='pate' to train one teacher",
        ),
        (
            {"server": {"max_samples": 99}, "rounds": {"count": 2, "samples_per_round": 70}},
            "teacher or judge",
        ),
    ],
)
def test_what_cannot_learn_the_servers_rows_is_refused(changes, reason, tmp_path):
    with pytest.raises(ScenarioError, match=reason):
        make_plan(pretrained(tmp_path / "runs", **changes))
