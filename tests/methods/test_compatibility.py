"""Enforcement of the compatibility rules for [aggregation] options."""

from __future__ import annotations

from typing import Any, get_args

import pytest

from fedkd.aggregation.config import AggregationConfig
from fedkd.app.scenario.compatibility import COMPATIBILITY_RULES, CompatibilityRule, Setting
from fedkd.app.tasks.task_type import get_task
from fedkd.errors import ScenarioError
from fedkd.methods import parse_methods
from fedkd.methods.spec import MethodSpec
from tests.errors import raises
from tests.system.small import small

PLAIN = [{"name": "cross-entropy"}]
SCENARIOS: dict[Setting, dict[str, Any]] = {
    "secure aggregation": {"privacy": {"secure_aggregation": True}},
    "noisy-labels": {"privacy": {"mechanism": {"name": "pate"}}},
    "each teacher": {"method": [*PLAIN, {"name": "knot", "objective": "sum"}]},
    "topics": {
        "topics": {},
        "method": [{"name": "topics"}],
        "clients": {"count": 4},
        "data": {"source": "generated:topics"},
    },
}


def tables_enabling(rule: CompatibilityRule) -> dict[str, Any]:
    if rule.key == "adversary":
        return {"adversary": [{"clients": [0], "kind": "flip"}]}
    value = rule.values[-1] if rule.values else 0.5
    return {"aggregation": {rule.key: value}}


@pytest.mark.parametrize("setting", SCENARIOS)
@pytest.mark.parametrize("rule", COMPATIBILITY_RULES, ids=lambda rule: rule.key)
def test_scenario_check_enforces_compatibility_rules(setting, rule, tmp_path):
    scenario = small(tmp_path, **{"method": PLAIN} | SCENARIOS[setting] | tables_enabling(rule))
    conflict = rule.conflicts.get(setting)
    if conflict is None:
        get_task(scenario).check(scenario)
    else:
        key = rule.key if rule.key == "adversary" else f"aggregation.{rule.key}"
        with raises(ScenarioError, key=key):
            get_task(scenario).check(scenario)


def test_method_can_opt_out_of_robust_aggregation(tmp_path):
    robust = {
        "method": [*PLAIN, {"name": "knot", "objective": "sum", "aggregation": {"robust": "none"}}]
    }
    scenario = small(tmp_path, aggregation={"robust": "median"}, **robust)
    get_task(scenario).check(scenario)


@pytest.mark.parametrize(
    ("aggregation", "fields"),
    [
        ({"prior_strength": 2}, {"key": "method.0.aggregation.prior_strength"}),
        ({"robusst": "median"}, {"key": "method.0.aggregation.robusst", "suggestion": "robust"}),
    ],
)
def test_invalid_method_aggregation_reports_full_key_path(aggregation, fields):
    with raises(ScenarioError, **fields):
        parse_methods([MethodSpec(name="cross-entropy", aggregation=aggregation)])


def test_rejects_scenario_wide_robust_aggregation_for_per_teacher_loss(tmp_path):
    methods = {"method": [*PLAIN, {"name": "knot", "objective": "sum"}]}
    scenario = small(tmp_path, aggregation={"robust": "median"}, **methods)
    with raises(
        ScenarioError, key="aggregation.robust", value="median", mentions="method.1.aggregation"
    ):
        get_task(scenario).check(scenario)


def test_compatibility_rules_cover_all_settings_and_options():
    assert tuple(SCENARIOS) == get_args(Setting)
    assert {rule.key for rule in COMPATIBILITY_RULES} - {"adversary"} == set(
        AggregationConfig.model_fields
    )
