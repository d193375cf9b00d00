"""A sweep before it runs: everything that could be wrong with it is found here, at once."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedkd.errors import ScenarioError, expected, one_of
from fedkd.experiment.settings import flat_keys
from fedkd.files import read_json_or_none, write_json
from fedkd.report.measures import Measure
from fedkd.scenario.load import load_scenario
from fedkd.scenario.sweep import SweepSettings
from fedkd.scenario.tables import Scenario
from fedkd.sweep.measuring import COSTS
from fedkd.sweep.points import (
    SweepFile,
    SweepPoint,
    corner_values,
    count_points,
    describe_size,
    grid_values,
    require_different,
)
from fedkd.task import task_of

MOST_RUNS = 500  # that are started without being asked twice
BEGAN = "began.json"
# Settings of a search that may change while it goes on.
_FREE = {"trials", "against", "name", "grid"}


@dataclass(frozen=True)
class SweepPlan:
    """A sweep that can be run.

    Attributes:
        source: gives the scenario of any setting.
        scenario: the file's own.
        settings: its ``[sweep]``, with what the command line adds.
        points: all settings of a grid; those at the ends of the space of a search.
        measures: the objective, and then the costs that it may be weighed against, by name.
    """

    source: SweepFile
    scenario: Scenario
    settings: SweepSettings
    points: tuple[SweepPoint, ...]
    measures: Mapping[str, Measure]

    @property
    def folder(self) -> Path:
        """Where the page goes, beside the folders of the runs."""
        return Path(self.scenario.run.out) / self.scenario.name / self.settings.name

    @property
    def size(self) -> str:
        """How many settings, seeds and runs there are."""
        return describe_size(self.settings, len(self.scenario.seeds))

    def begin(self) -> list[str]:
        """Write down what the sweep is of, and return the keys that changed since the last one.

        More values, more seeds and other ways to show them leave all runs as they are, and are no
        change.
        """
        now = self._signature()
        before = read_json_or_none(self.folder / BEGAN) or now
        self.folder.mkdir(parents=True, exist_ok=True)
        write_json(self.folder / BEGAN, now)
        return sorted(key for key in before | now if before.get(key) != now.get(key))

    def _signature(self) -> dict[str, Any]:
        """Return every key that decides which runs are made, with its value."""
        values = self.scenario.model_dump(
            mode="json", by_alias=True, exclude_unset=True, exclude={"seeds", "run", "sweep"}
        )
        keys = dict(flat_keys(values))
        keys |= {"sweep.objective": next(iter(self.measures)), "sweep.method": self.settings.method}
        if self.settings.space:
            search = self.settings.model_dump(mode="json", exclude=_FREE)
            keys |= flat_keys({"sweep": search})
        swept = tuple(f"{key}." for key in self.settings.axes)
        return {key: value for key, value in keys.items() if not f"{key}.".startswith(swept)}


def plan_sweep(
    file: str | Path,
    overrides: Sequence[str] = (),
    *,
    grid: Sequence[str] = (),
    workers: int | None = None,
    many: bool = False,
) -> SweepPlan:
    """Read a scenario's sweep and check all of its settings; arguments as for ``run_sweep``.

    Raises:
        FedkdError: it names every setting that no run could have.
    """
    for axis in grid:
        if "=" not in axis:
            remedy = "--grid 'student.hidden=[32,64]'"
            raise ScenarioError(expected("--grid", axis, "read key=[value, …]", remedy))
    changes = [f"sweep.grid.{axis.strip()}" for axis in grid]
    if workers is not None:
        changes.append(f"run.workers={workers}")
    scenario = load_scenario(file, [*overrides, *changes])
    settings = scenario.sweep or SweepSettings()
    if not settings.axes:
        relation = "name keys and their values"
        remedy = "--grid 'student.hidden=[32,64]', or grid = { … } under [sweep]"
        raise ScenarioError(expected("sweep.grid", {}, relation, remedy))
    runs = count_points(settings) * len(scenario.seeds)
    if runs > MOST_RUNS and not many:
        relation = f"be at most {MOST_RUNS} runs, unless so many are meant"
        raise ScenarioError(expected("sweep", runs, relation, "fewer values, or --yes"))
    return check_sweep(SweepFile(file, tuple(overrides)), scenario, settings)


def check_sweep(
    source: SweepFile, scenario: Scenario, settings: SweepSettings, most: int | None = None
) -> SweepPlan:
    """Return the sweep of a scenario once all of its settings are checked.

    Args:
        source: gives the scenario of any setting.
        scenario: the file's own.
        settings: its ``[sweep]``, with what the command line adds.
        most: settings of a grid that are looked at one by one; of a larger one those that show each
            value. None: all.

    Raises:
        FedkdError: it names every setting that no run could have.
    """
    if scenario.run.backend == "remote":
        relation = "be another one for a sweep: real parties pay for every setting anew"
        raise ScenarioError(expected("run.backend", "remote", relation, "backend = 'inline'"))
    points = source.check(corner_values(settings), data=True)
    if not settings.space and (most is None or count_points(settings) <= most):
        points = source.check(grid_values(settings.grid))
        require_different(points)
    measures = _choose_measures([point.scenario for point in points], settings)
    return SweepPlan(source, scenario, settings, points, measures)


def _choose_measures(scenarios: Sequence[Scenario], settings: SweepSettings) -> dict[str, Measure]:
    """Return the objective and the costs that it may be weighed against, by name.

    Raises :class:`ScenarioError` for a measure or a method that some of the scenarios lack.
    """
    methods = min(len(scenario.method) for scenario in scenarios)
    if settings.method >= methods:
        relation = f"be below {methods}, the number of methods"
        raise ScenarioError(expected("sweep.method", settings.method, relation, "method = 0"))
    first, *others = (task_of(scenario).measures(scenario) for scenario in scenarios)
    costs = dict(COSTS)
    if any(scenario.topics for scenario in scenarios):
        del costs["epsilon"]  # nothing is guaranteed of what topics answer
    offered = {n: m for n, m in first.items() if all(n in other for other in others)} | costs
    objective = settings.objective or next(iter(offered))
    if settings.objective is None and objective.startswith("test/"):
        relation = "be given where no public row is left to judge students by"
        remedy = "[server] rows, or objective = 'test/accuracy'"
        raise ScenarioError(expected("sweep.objective", None, relation, remedy))
    against = [settings.against] if settings.against else [n for n in costs if n != "seconds"]
    for key, name in (("objective", objective), *(("against", name) for name in against)):
        if name not in offered:
            relation = "be a measure that every setting has"
            raise ScenarioError(expected(f"sweep.{key}", name, relation, one_of(name, offered)))
    if objective == settings.against:
        relation, remedy = "be another measure than the objective", "leaving it out"
        raise ScenarioError(expected("sweep.against", objective, relation, remedy))
    return {name: offered[name] for name in dict.fromkeys((objective, *against))}
