"""What is wrong with a sweep is told before anything runs, all of it at once."""

from __future__ import annotations

import sys
import tomllib
from itertools import product
from pathlib import Path

import pytest

from fedkd.errors import ScenarioError
from fedkd.scenario.load import load_scenario
from fedkd.scenario.sweep import SweepConfig
from fedkd.sweep.plan import SweepPlan, plan_sweep
from fedkd.sweep.points import (
    SweepFile,
    Trial,
    describe_size,
    format_params,
    iter_boundary_params,
    iter_grid,
    to_toml,
)
from fedkd.sweep.search import require_optuna
from tests.errors import raises
from tests.system.small import small, write_scenario


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return write_scenario(tmp_path / "small.toml", small(tmp_path / "runs"))


def test_point_is_the_scenario_that_the_same_set_options_give(file: Path) -> None:
    values = {"student.hidden_size": 8, "clients.partition": {"by": "dirichlet", "alpha": 0.1}}
    point = SweepFile(file, ("seeds=[1]",)).make_trial(values)
    same = load_scenario(file, ["seeds=[1]", *point.overrides])
    assert point.scenario == same
    assert point.scenario.folder() == same.folder() != load_scenario(file).folder()


def test_sweep_table_changes_no_run(file: Path) -> None:
    swept = load_scenario(file, ['sweep={ grid = { "student.hidden_size" = [8] } }'])
    assert swept.sweep is not None
    assert swept.folder() == load_scenario(file).folder()


@pytest.mark.parametrize(
    "value", [0.1, 1e-05, 3, True, 'a "b" = c', [1, [2]], {"by": "x", "n": [{"a": 1}]}]
)
def test_values_survive_the_command_line(value: object) -> None:
    assert tomllib.loads(f"v = {to_toml(value)}") == {"v": value}


def test_all_bad_settings_are_told_at_once_with_what_is_wrong(file: Path) -> None:
    grid = {"student.hiden_size": [8], "student.epochs": [1, 0, -1]}
    with pytest.raises(ScenarioError) as error:
        SweepFile(file).check(iter_grid(grid))
    errors = error.value.flatten()
    assert errors[0].suggestion == "hidden_size"
    assert [e.value for e in errors if e.key == "student.epochs"] == [0, -1]


def test_grid_has_every_combination_and_its_corners_every_value() -> None:
    grid = {"a": [1, 2, 3], "b": ["x", "y"], "c": [True, False]}
    points = list(iter_grid(grid))
    assert [tuple(point.values()) for point in points] == list(product(*grid.values()))
    corners = list(iter_boundary_params(SweepConfig(grid=grid)))
    assert all(
        any(corner[key] == value for corner in corners) for key in grid for value in grid[key]
    )
    assert len(corners) == 1 + 2 + 1 + 1
    assert describe_size(SweepConfig(grid=grid), 3) == "12 settings × 3 seeds = 36 runs"


def test_keys_are_named_as_short_as_they_can_be_told_apart() -> None:
    values = {"student.hidden_size": 1, "teacher.hidden_size": 2, "clients.partition.alpha": 0.1}
    assert format_params(values) == "student.hidden_size = 1, teacher.hidden_size = 2, alpha = 0.1"


@pytest.mark.parametrize(
    ("overrides", "grid", "message"),
    [
        ([], [], "grid"),
        ([], ["student.hidden_size"], "--grid"),
        ([], ["student.hidden_size=8"], "list"),
        ([], ["method.0.weights=[size,norm]"], "quotes around texts"),
        ([], ["student.hidden_size=[8,8]"], "once"),
        ([], ["seeds=[0,1]"], "changes results"),
        ([], ["student.epoch=[1]"], "epochs"),
        ([], [f"student.hidden_size={list(range(1, 600))}"], "--yes"),
        (["run.backend=remote"], ["student.hidden_size=[8]"], "remote"),
        (["sweep.objective=transfer/agrement"], ["student.epochs=[1]"], "'transfer/agreement'"),
        (["sweep.objective=server/accuracy"], ["student.epochs=[1]"], "transfer/agreement"),
        (["sweep.method_index=2"], ["student.epochs=[1]"], "number of methods"),
        ([], ['student=[{ model = "bow" }, { model = "bow", max_steps = 9 }]'], "'test/accuracy'"),
    ],
)
def test_sweeps_that_cannot_be_are_refused(
    file: Path, overrides: list[str], grid: list[str], message: str
) -> None:
    with pytest.raises(ScenarioError, match=message):
        plan_sweep(file, overrides, grid=grid)


def test_points_with_the_same_resolved_configuration_are_refused() -> None:
    with pytest.raises(ScenarioError, match=r"sweep\.grid"):
        plan_sweep("quickstart", grid=["release=[{}, {encoding='float16'}]"])


@pytest.mark.parametrize("key", ["objective", "tradeoff_metric"])
def test_topic_models_have_no_epsilon_to_go_by(key: str) -> None:
    with pytest.raises(ScenarioError, match=f"{key}='epsilon' to be a measure"):
        plan_sweep(
            "topics-quickstart", [f"sweep.{key}=epsilon"], grid=["topics.public_fraction=[0.3,0.4]"]
        )


@pytest.mark.parametrize(
    ("table", "fields"),
    [
        ({"grid": {"a": [1]}, "space": {"b": [1]}}, {"key": "grid"}),
        ({"grid": {"a": 1}}, {"key": "grid"}),
        ({"grid": {"a": [1, 1]}}, {"key": "grid"}),
        ({"space": {"a": {"low": 2, "high": 1}}}, {"key": "space.a.high"}),
        ({"space": {"a": {"low": 0, "high": 1, "log": True}}}, {"key": "space.a.low"}),
        ({"space": {"a": {"low": 0}}}, {"key": "space.a.high"}),
    ],
)
def test_tables_that_cannot_be_are_refused(
    table: dict[str, object], fields: dict[str, str]
) -> None:
    with raises(ValueError, **fields):
        SweepConfig(**table)


def test_keys_need_no_quotes() -> None:
    quoted = SweepConfig(grid={"student.hidden_size": [1]}, objective="test/accuracy")
    assert SweepConfig(grid={"student": {"hidden_size": [1]}}, objective="test/accuracy") == quoted


def test_search_without_its_package_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "optuna", None)
    with pytest.raises(ScenarioError, match=r"fedkd\[search\]"):
        require_optuna()


def plan(file: Path, overrides: tuple[str, ...], grid: dict[str, list[object]]) -> SweepPlan:
    """Return a plan without looking at the data."""
    source, settings = SweepFile(file, overrides), SweepConfig(grid=grid)
    scenario = load_scenario(file, overrides)
    points: tuple[Trial, ...] = source.check(iter_grid(grid))
    return SweepPlan(source, scenario, settings, points, {"transfer/agreement": None})  # type: ignore[dict-item]


def test_sweep_says_what_has_changed_but_not_for_more_values_and_seeds(file: Path) -> None:
    assert plan(file, (), {"student.hidden_size": [8]}).write_manifest() == []
    more = ("seeds=[0,1]", "student.hidden_size=3")
    assert plan(file, more, {"student.hidden_size": [8, 16]}).write_manifest() == []
    other = plan(file, ("teacher.epochs=5",), {"student.hidden_size": [8]})
    assert other.write_manifest() == ["teacher.epochs"]
    assert other.write_manifest() == []
