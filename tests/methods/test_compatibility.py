"""The table of what goes together with [aggregation] says what scenarios are really refused."""

from __future__ import annotations

from typing import Any, get_args

import pytest

from fedkd.errors import ScenarioError
from fedkd.methods import parse_methods
from fedkd.methods.compatibility import COMPATIBILITY_RULES, CompatibilityRule, Setting
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.config import MethodSpec
from fedkd.task import get_task
from tests.errors import raises
from tests.system.small import small

PLAIN = [{"name": "cross-entropy"}]
SCENARIOS: dict[Setting, dict[str, Any]] = {
    "secure aggregation": {"privacy": {"secure_aggregation": True}},
    "noisy-probabilities": {"privacy": {"mechanism": {"name": "gaussian", "noise_scale": 1}}},
    "noisy-labels": {"privacy": {"mechanism": {"name": "pate"}}},
    "each teacher": {"method": [*PLAIN, {"name": "knot", "objective": "sum"}]},
    "topics": {
        "topics": {},
        "method": [{"name": "topics"}],
        "clients": {"count": 4},
        "data": {"source": "generated:topics"},
    },
}


def asking_for(feature: CompatibilityRule) -> dict[str, Any]:
    if feature.key == "adversary":
        return {"adversary": [{"clients": [0], "kind": "flip"}]}
    value = feature.values[-1] if feature.values else 0.5
    return {"aggregation": {feature.key: value}}


@pytest.mark.parametrize("setting", SCENARIOS)
@pytest.mark.parametrize("feature", COMPATIBILITY_RULES, ids=lambda feature: feature.key)
def test_check_refuses_what_the_table_says(setting, feature, tmp_path):
    scenario = small(tmp_path, **{"method": PLAIN} | SCENARIOS[setting] | asking_for(feature))
    obstacle = feature.conflicts.get(setting)
    if obstacle is None:
        get_task(scenario).check(scenario)
    else:
        with pytest.raises(ScenarioError, match=f"{feature.key}.*{obstacle}"):
            get_task(scenario).check(scenario)


def test_a_method_may_go_without_what_the_others_have(tmp_path):
    robust = {
        "method": [*PLAIN, {"name": "knot", "objective": "sum", "aggregation": {"robust": "none"}}]
    }
    scenario = small(tmp_path, aggregation={"robust": "median"}, **robust)
    get_task(scenario).check(scenario)


@pytest.mark.parametrize(
    ("targets", "fields"),
    [
        ({"prior_strength": 2}, {"key": "method.0.aggregation.prior_strength"}),
        ({"robusst": "median"}, {"key": "method.0.aggregation.robusst", "suggestion": "robust"}),
    ],
)
def test_mistakes_in_targets_of_a_method_name_their_path_and_its_keys(targets, fields):
    with raises(ScenarioError, **fields):
        parse_methods([MethodSpec(name="cross-entropy", aggregation=targets)])


def test_remedy_for_the_method_that_cannot_be_robust_works(tmp_path):
    methods = {"method": [*PLAIN, {"name": "knot", "objective": "sum"}]}
    scenario = small(tmp_path, aggregation={"robust": "median"}, **methods)
    with pytest.raises(ScenarioError, match=r"Try method\.1\.aggregation\.robust = 'none'"):
        get_task(scenario).check(scenario)


def test_table_is_complete():
    assert tuple(SCENARIOS) == get_args(Setting)
    assert {feature.key for feature in COMPATIBILITY_RULES} - {"adversary"} == set(
        AggregationConfig.model_fields
    )
