"""A finished run opens although it has settings that were removed since."""

import tomllib

import pytest
import tomli_w

import fedkd
from fedkd.app.run.job_export import export_job
from fedkd.app.scenario.load import apply_override, dump_scenario, load_stored_scenario
from fedkd.errors import ScenarioError
from fedkd.federation.run_directory import RunDirectory
from tests.errors import raises


@pytest.mark.parametrize(
    ("name", "key", "value"),
    [
        ("quickstart", "aggregation.max_client_weight", 0.5),
        ("lelp-synthetic", "method.0.aggregation.max_client_weight", 0.5),
        ("topics-synthetic", "aggregation.max_client_weight", 1.0),
        ("quickstart", "data.context_turns", 8),
        ("quickstart", "data.dialogue_column", "dialogue"),
        ("quickstart", "data.turn_column", "turn"),
    ],
)
def test_run_with_a_removed_setting_can_be_examined_but_not_repeated(tmp_path, name, key, value):
    scenario = fedkd.load_scenario(name)
    values = tomllib.loads(dump_scenario(scenario))
    apply_override(values, f"{key}={value!r}")
    run = RunDirectory(tmp_path)
    run.scenario.write_text(tomli_w.dumps(values))
    stored = load_stored_scenario(run.scenario)
    assert (stored.data, stored.plan.algorithm) == (scenario.data, scenario.plan.algorithm)
    if not key.startswith("method"):  # A method keeps its own table, although that is now empty.
        assert stored.plan == scenario.plan
    with raises(ScenarioError, key="aggregation" if "topics" in name else key):
        export_job(run, tmp_path / "job")
