"""A module accepts any type of input, so it cannot tell which generator a scenario needs."""

import pytest
from torch import nn

import fedkd
from fedkd.errors import ScenarioError
from tests.errors import raises


@pytest.mark.slow
@pytest.mark.parametrize("call", [fedkd.plan, fedkd.run])
def test_module_on_undeclared_rows_asks_for_their_type(call, tmp_path):
    scenario = {
        "data": {
            "source": "generated:clusters",
            "max_samples": 80,
            "transfer": {"max_samples": 50},
        },
        "clients.count": 2,
        "student": {"model": nn.Linear(20, 2), "max_steps": 2},
        "teacher": {"model": "mlp", "max_steps": 2},
        "method": "cross-entropy",
        "run": {"output_dir": str(tmp_path), "baselines": False},
    }
    with raises(ScenarioError, key="data.input_type", code="missing_key"):
        call(scenario)
    call(scenario, {"data.input_type": "table"})
