"""Per-method [aggregation] options."""

import pytest

from fedkd.app.run.task_type import get_task
from fedkd.errors import ScenarioError
from fedkd.methods import parse_methods
from fedkd.methods.spec import MethodSpec
from tests.end_to_end.small import small
from tests.errors import raises

PLAIN = [{"name": "cross-entropy"}]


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
