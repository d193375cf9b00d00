"""Generated tables need no ``data.input_type``."""

import pytest

import fedkd
from fedkd.app.scenario.load import parse_scenario


@pytest.mark.slow
@pytest.mark.parametrize(
    "source", ["generated:clusters", "generated:round-clusters", "sklearn:digits"]
)
def test_generated_tables_default_to_a_model_for_tables(source, tmp_path):
    data = {"source": source, "max_samples": 200}
    values = {"name": "table", "data": data, "method": [{"name": "kd"}], "clients": {"count": 2}}
    scenario = parse_scenario(values | {"run": {"output_dir": str(tmp_path)}})
    assert scenario.teacher.model == scenario.student.model == "mlp"
    assert len(fedkd.plan(scenario).clients) == 2
