"""A sweep before it runs: everything that could be wrong with it is found here, at once."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.errors import ScenarioError, expected, one_of
from fedkd.experiment.settings import flatten_keys
from fedkd.report.metrics import Metric
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import load_scenario
from fedkd.scenario.sweep import SweepConfig
from fedkd.sweep.evaluation import COST_METRICS
from fedkd.sweep.points import (
    SweepFile,
    Trial,
    check_unique,
    count_trials,
    describe_size,
    iter_boundary_params,
    iter_grid,
)
from fedkd.task import get_task

MAX_RUNS = 500  # that are started without being asked twice
MANIFEST_FILE = "manifest.json"
# Settings of a search that may change while it goes on.
_FREE = {"num_trials", "tradeoff_metric", "name", "grid"}


@dataclass(frozen=True)
class SweepPlan:
    """A sweep that can be run.

    Attributes:
        source: gives the scenario of any setting.
        scenario: the file's own.
        settings: its ``[sweep]``, with what the command line adds.
        trials: all settings of a grid; those at the ends of the space of a search.
        metrics: the objective, and then the costs that it may be weighed against, by name.
    """

    source: SweepFile
    scenario: Scenario
    settings: SweepConfig
    trials: tuple[Trial, ...]
    metrics: Mapping[str, Metric]

    @property
    def folder(self) -> Path:
        """Where the page goes, beside the folders of the runs."""
        return Path(self.scenario.run.output_dir) / self.scenario.name / self.settings.name

    @property
    def size(self) -> str:
        """How many settings, seeds and runs there are."""
        return describe_size(self.settings, len(self.scenario.seeds))

    def write_manifest(self) -> list[str]:
        """Write down what the sweep is of, and return the keys that changed since the last one.

        More values, more seeds and other ways to show them leave all runs as they are, and are no
        change.
        """
        now = self._signature()
        before = read_json_or_none(self.folder / MANIFEST_FILE) or now
        self.folder.mkdir(parents=True, exist_ok=True)
        write_json(self.folder / MANIFEST_FILE, now)
        return sorted(key for key in before | now if before.get(key) != now.get(key))

    def _signature(self) -> dict[str, Any]:
        """Return every key that decides which runs are made, with its value."""
        values = self.scenario.model_dump(
            mode="json", by_alias=True, exclude_unset=True, exclude={"seeds", "run", "sweep"}
        )
        keys = dict(flatten_keys(values))
        keys |= {
            "sweep.objective": next(iter(self.metrics)),
            "sweep.method_index": self.settings.method_index,
        }
        if self.settings.space:
            search = self.settings.model_dump(mode="json", exclude=_FREE)
            keys |= flatten_keys({"sweep": search})
        swept = tuple(f"{key}." for key in self.settings.axes)
        return {key: value for key, value in keys.items() if not f"{key}.".startswith(swept)}


def plan_sweep(
    file: str | Path,
    overrides: Sequence[str] = (),
    *,
    grid: Sequence[str] = (),
    workers: int | None = None,
    allow_large: bool = False,
) -> SweepPlan:
    """Read a scenario's sweep and check all of its settings; arguments as for ``run_sweep``.

    Raises:
        FedkdError: it names every setting that no run could have.
    """
    for axis in grid:
        if "=" not in axis:
            remedy = "--grid 'student.hidden_size=[32,64]'"
            raise ScenarioError(expected("--grid", axis, "read key=[value, …]", remedy))
    changes = [f"sweep.grid.{axis.strip()}" for axis in grid]
    if workers is not None:
        changes.append(f"run.num_workers={workers}")
    scenario = load_scenario(file, [*overrides, *changes])
    settings = scenario.sweep or SweepConfig()
    if not settings.axes:
        relation = "name keys and their values"
        remedy = "--grid 'student.hidden_size=[32,64]', or grid = { … } under [sweep]"
        raise ScenarioError(expected("sweep.grid", {}, relation, remedy))
    runs = count_trials(settings) * len(scenario.seeds)
    if runs > MAX_RUNS and not allow_large:
        relation = f"be at most {MAX_RUNS} runs, unless so many are meant"
        raise ScenarioError(expected("sweep", runs, relation, "fewer values, or --yes"))
    return check_sweep(SweepFile(file, tuple(overrides)), scenario, settings)


def check_sweep(
    source: SweepFile, scenario: Scenario, settings: SweepConfig, max_runs: int | None = None
) -> SweepPlan:
    """Return the sweep of a scenario once all of its settings are checked.

    Args:
        source: gives the scenario of any setting.
        scenario: the file's own.
        settings: its ``[sweep]``, with what the command line adds.
        max_runs: settings of a grid that are looked at one by one; of a larger one those that show each
            value. None: all.

    Raises:
        FedkdError: it names every setting that no run could have.
    """
    if scenario.run.backend == "remote":
        relation = "be another one for a sweep: real clients pay for every setting anew"
        raise ScenarioError(expected("run.backend", "remote", relation, "backend = 'inline'"))
    points = source.check(iter_boundary_params(settings), data=True)
    if not settings.space and (max_runs is None or count_trials(settings) <= max_runs):
        points = source.check(iter_grid(settings.grid))
        check_unique(points)
    measures = _choose_measures([point.scenario for point in points], settings)
    return SweepPlan(source, scenario, settings, points, measures)


def _choose_measures(scenarios: Sequence[Scenario], settings: SweepConfig) -> dict[str, Metric]:
    """Return the objective and the costs that it may be weighed against, by name.

    Raises :class:`ScenarioError` for a measure or a method that some of the scenarios lack.
    """
    methods = min(len(scenario.method) for scenario in scenarios)
    if settings.method_index >= methods:
        relation = f"be below {methods}, the number of methods"
        raise ScenarioError(
            expected("sweep.method_index", settings.method_index, relation, "method_index = 0")
        )
    first, *others = (get_task(scenario).selection_metrics(scenario) for scenario in scenarios)
    costs = dict(COST_METRICS)
    if any(scenario.topics for scenario in scenarios):
        del costs["epsilon"]  # nothing is guaranteed of what topics answer
    offered = {n: m for n, m in first.items() if all(n in other for other in others)} | costs
    objective = settings.objective or next(iter(offered))
    if settings.objective is None and objective.startswith("test/"):
        relation = "be given where no public row is left to judge students by"
        remedy = "[server] max_samples, or objective = 'test/accuracy'"
        raise ScenarioError(expected("sweep.objective", None, relation, remedy))
    against = (
        [settings.tradeoff_metric]
        if settings.tradeoff_metric
        else [n for n in costs if n != "seconds"]
    )
    for key, name in (("objective", objective), *(("tradeoff_metric", name) for name in against)):
        if name not in offered:
            relation = "be a measure that every setting has"
            raise ScenarioError(expected(f"sweep.{key}", name, relation, one_of(name, offered)))
    if objective == settings.tradeoff_metric:
        relation, remedy = "be another measure than the objective", "leaving it out"
        raise ScenarioError(expected("sweep.tradeoff_metric", objective, relation, remedy))
    return {name: offered[name] for name in dict.fromkeys((objective, *against))}
