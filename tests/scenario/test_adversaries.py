"""Who is an adversary, and scenarios in which nobody can be."""

from __future__ import annotations

import pytest

from fedkd.errors import DeployError, ScenarioError
from fedkd.scenario.adversaries import AdversaryConfig, AttackConfig, attacks_by_client
from fedkd.task import get_task
from tests.system.small import small

NAMES = ("north", "south", "1")


def test_clients_are_named_or_numbered():
    tables = (
        AdversaryConfig(clients=(0, "1"), kind="flip"),
        AdversaryConfig(clients=("south",), kind="noise"),
    )
    assert attacks_by_client(tables, NAMES) == {
        "north": AttackConfig(kind="flip"),
        "1": AttackConfig(kind="flip"),
        "south": AttackConfig(kind="noise"),
    }


@pytest.mark.parametrize(
    ("clients", "relation"),
    [
        ([], "name somebody"),
        (["east"], "adversary.0.clients='east' to name a client"),
        ([3], "adversary.0.clients=3 to name a client"),
        ([0, "north"], "adversary.0.clients='north' to be named once"),
    ],
)
def test_adversaries_that_are_nobody_or_twice_somebody_are_refused(clients, relation):
    with pytest.raises(ValueError if not clients else ScenarioError, match=relation):
        attacks_by_client([AdversaryConfig(clients=clients, kind="flip")], NAMES)


def test_adversaries_are_refused_where_their_answers_would_not_be_theirs(tmp_path):
    table = [{"clients": [0], "kind": "flip"}]
    scenario = small(tmp_path, adversary=table)
    get_task(scenario).check(scenario)
    with pytest.raises(DeployError, match=r"client\.toml"):
        get_task(scenario).check(scenario, deployed=True)
    topics = small(tmp_path, adversary=table, topics={}, method=[{"name": "topics"}])
    with pytest.raises(ScenarioError, match="be absent with"):
        get_task(topics).check(topics)
