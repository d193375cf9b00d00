"""Tests of sweep planning and validation."""

import re
import tomllib
from itertools import product
from pathlib import Path

import pytest

from fedkd.app.scenario.load import load_scenario
from fedkd.app.scenario.sweep_config import SweepConfig
from fedkd.app.sweep.points import (
    SweepFile,
    describe_size,
    format_params,
    iter_grid,
    iter_one_at_a_time,
    to_toml,
)
from fedkd.app.sweep.sweep_plan import plan_sweep
from fedkd.errors import ScenarioError
from tests.end_to_end.small import small, write_scenario
from tests.errors import raises


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return write_scenario(tmp_path / "small.toml", small(tmp_path / "runs", public=True))


def test_trial_equals_scenario_loaded_with_same_overrides(file: Path) -> None:
    values = {"student.hidden_size": 8, "clients.partition": {"by": "dirichlet", "alpha": 0.1}}
    trial = SweepFile(file, ("seeds=[1]",)).make_trial(values)
    partition = "clients.partition={ by = 'dirichlet', alpha = 0.1 }"
    same = load_scenario(file, ["seeds=[1]", "student.hidden_size=8", partition])
    assert trial.scenario == same
    assert trial.scenario.folder() == same.folder() != load_scenario(file).folder()


def test_sweep_table_does_not_affect_run_directory(file: Path) -> None:
    swept = load_scenario(file, ['sweep={ grid = { "student.hidden_size" = [8] } }'])
    assert swept.sweep is not None
    assert swept.folder() == load_scenario(file).folder()


@pytest.mark.parametrize(
    "value", [0.1, 1e-05, 3, True, 'a "b" = c', [1, [2]], {"by": "x", "n": [{"a": 1}]}]
)
def test_to_toml_round_trips_values(value: object) -> None:
    assert tomllib.loads(f"v = {to_toml(value)}") == {"v": value}


def test_sweep_check_reports_all_invalid_trials(file: Path) -> None:
    grid = {"student.hiden_size": [8], "student.epochs": [1, 0, -1]}
    with pytest.raises(ScenarioError) as error:
        SweepFile(file).check(iter_grid(grid))
    errors = error.value.flatten()
    assert errors[0].suggestion == "hidden_size"
    assert [e.value for e in errors if e.key == "student.epochs"] == [0, -1]


def test_sweep_grid_is_cartesian_product_and_one_at_a_time_trials_cover_all_values() -> None:
    grid = {"a": [1, 2, 3], "b": ["x", "y"], "c": [True, False]}
    trials = list(iter_grid(grid))
    assert [tuple(trial.values()) for trial in trials] == list(product(*grid.values()))
    corners = list(iter_one_at_a_time(grid))
    assert all(
        any(corner[key] == value for corner in corners) for key in grid for value in grid[key]
    )
    assert len(corners) == 1 + 2 + 1 + 1
    assert re.findall(r"\d+", describe_size(grid, 3)) == ["12", "3", "36"]


def test_format_params_uses_shortest_unambiguous_keys() -> None:
    values = {"student.hidden_size": 1, "teacher.hidden_size": 2, "clients.partition.alpha": 0.1}
    assert format_params(values) == "student.hidden_size = 1, teacher.hidden_size = 2, alpha = 0.1"


@pytest.mark.parametrize(
    ("overrides", "grid", "fields"),
    [
        ([], [], {"key": "sweep.grid", "value": {}}),
        ([], ["student.hidden_size"], {"key": "--grid"}),
        ([], ['method.objective=["sum"]'], {"key": "--grid"}),
        (['sweep.grid.method.objective=["sum"]'], [], {"key": "sweep.grid"}),
        ([], ["student.hidden_size=8"], {"key": "sweep.grid", "value": {"student.hidden_size": 8}}),
        (
            [],
            ["method.0.weights=[size,norm]"],
            {"key": "sweep.grid", "value": {"method.0.weights": "[size,norm]"}},
        ),
        (
            [],
            ["student.hidden_size=[8,8]"],
            {"key": "sweep.grid", "value": {"student.hidden_size": [8, 8]}},
        ),
        ([], ["seeds=[0,1]"], {"key": "sweep.grid", "value": "seeds"}),
        ([], ["student.epoch=[1]"], {"key": "student.epoch", "suggestion": "epochs"}),
        ([], [f"student.hidden_size={list(range(1, 600))}"], {"key": "sweep", "value": 599}),
        (["run.backend=remote"], ["student.hidden_size=[8]"], {"key": "run.backend"}),
        (
            ["sweep.objective=test/acuracy"],
            ["student.epochs=[1]"],
            {"key": "sweep.objective", "suggestion": "test/accuracy"},
        ),
        (
            ["sweep.objective=server/accuracy"],
            ["student.epochs=[1]"],
            {"key": "sweep.objective", "value": "server/accuracy"},
        ),
    ],
)
def test_plan_sweep_rejects_invalid_settings(
    file: Path, overrides: list[str], grid: list[str], fields: dict[str, object]
) -> None:
    with raises(ScenarioError, **fields):
        plan_sweep(file, overrides, grid=grid)


def test_sweep_can_vary_the_keys_of_several_methods(file: Path) -> None:
    methods = 'method=[{name="cross-entropy"}, {name="kd"}]'
    grid = ["method.1.temperature=[1,2]", 'method.0.weights=["size","uniform"]']
    assert len(plan_sweep(file, [methods], grid=grid).trials) == 4


@pytest.mark.slow
def test_plan_sweep_rejects_trials_with_identical_configuration() -> None:
    with raises(ScenarioError, key="sweep.grid", code="duplicate_trials"):
        plan_sweep("generated-emotions", grid=["release=[{}, {encoding='float16'}]"])


@pytest.mark.slow
def test_topic_model_sweep_rejects_epsilon_as_metric() -> None:
    with raises(ScenarioError, key="sweep.objective", value="epsilon"):
        plan_sweep(
            "topics-quickstart",
            ["sweep.objective=epsilon"],
            grid=["topics.student.num_topics=[8,10]"],
        )


@pytest.mark.parametrize("values", [1, [], [1, 1], {"low": 1, "high": 2}])
def test_sweep_config_requires_lists_of_distinct_values(values: object) -> None:
    with raises(ValueError, key="grid"):
        SweepConfig(grid={"a": values})


def test_nested_and_dotted_grid_keys_are_equivalent() -> None:
    quoted = SweepConfig(grid={"student.hidden_size": [1]}, objective="test/accuracy")
    assert SweepConfig(grid={"student": {"hidden_size": [1]}}, objective="test/accuracy") == quoted
