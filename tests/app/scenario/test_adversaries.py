"""Validation of ``[[adversary]]`` tables."""

import pytest

from fedkd.app.run.task_type import get_task
from fedkd.errors import DeployError, ScenarioError
from fedkd.federation.adversaries import AdversaryConfig, AttackConfig, attacks_by_client
from tests.end_to_end.small import small
from tests.errors import raises

NAMES = ("north", "south", "1")


def test_adversaries_are_selected_by_name_or_index():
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
    ("clients", "fields"),
    [
        ([], {"key": "clients", "code": "invalid_value"}),
        (["east"], {"key": "adversary.0.clients", "value": "east"}),
        ([3], {"key": "adversary.0.clients", "value": 3}),
        ([0, "north"], {"key": "adversary.0.clients", "value": "north"}),
    ],
)
def test_rejects_empty_unknown_or_duplicate_adversary_clients(clients, fields):
    with raises(ScenarioError if clients else ValueError, **fields):
        attacks_by_client([AdversaryConfig(clients=clients, kind="flip")], NAMES)


def test_rejects_adversaries_in_deployments(tmp_path):
    table = [{"clients": [0], "kind": "flip"}]
    scenario = small(tmp_path, adversary=table)
    get_task(scenario).check(scenario)
    with raises(DeployError, key="adversary"):
        get_task(scenario).check(scenario, deployed=True)
