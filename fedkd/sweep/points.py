"""The settings of a sweep as ordinary scenarios, all checked before the first is run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from math import prod
from pathlib import Path
from typing import Any

import tomli_w

from fedkd.errors import FedkdError, ScenarioError, expected
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import add_error_locations, load_scenario
from fedkd.scenario.sweep import SearchRange, SweepConfig
from fedkd.task import get_task, make_plan

TrialParams = Mapping[str, Any]  # settings by the scenario's key
MAX_ERRORS = 12


@dataclass(frozen=True)
class Trial:
    """One setting: the scenario that ``fedkd run`` reads with :attr:`overrides`."""

    params: TrialParams
    scenario: Scenario

    @property
    def overrides(self) -> tuple[str, ...]:
        """The setting as ``--set`` takes it."""
        return tuple(f"{key}={to_toml(value)}" for key, value in self.params.items())

    @property
    def name(self) -> str:
        """The setting in short, such as ``alpha = 0.1, weights = "norm"``."""
        return format_params(self.params)

    @property
    def single_worker_scenario(self) -> Scenario:
        """The scenario where ``run.num_workers`` run settings side by side, and not clients."""
        run = self.scenario.run.model_copy(update={"num_workers": 1})
        return self.scenario.model_copy(update={"run": run})

    @property
    def folders(self) -> list[RunDirectory]:
        """Where the results of each seed lie, or will lie."""
        return [RunDirectory(self.scenario.folder(seed)) for seed in self.scenario.seeds]

    def with_seeds(self, seeds: Sequence[int]) -> Trial:
        """Return the same setting with other seeds, whose results lie in the same folder."""
        return Trial(self.params, self.scenario.model_copy(update={"seeds": tuple(seeds)}))


@dataclass(frozen=True)
class SweepFile:
    """A scenario file with ``[sweep]``, and what the command line lays over it."""

    file: str | Path
    overrides: tuple[str, ...] = ()

    def make_trial(self, values: TrialParams) -> Trial:
        """Return a setting; raises :class:`ScenarioError` for one that no scenario can have."""
        changes = [f"{key}={to_toml(value)}" for key, value in values.items()]
        scenario = load_scenario(self.file, [*self.overrides, *changes])
        return Trial(values, scenario.model_copy(update={"sweep": None}))

    def check(self, settings: Iterable[TrialParams], *, data: bool = False) -> tuple[Trial, ...]:
        """Return all settings as points.

        Args:
            settings: values by key.
            data: whether the data are looked at too, which takes longer.

        Raises:
            ScenarioError: it names every mistake once, with a setting that has it.
        """
        points, faults = [], dict[str, tuple[FedkdError, list[str]]]()
        for values in settings:
            try:
                with add_error_locations(self.file, [*self.overrides, *values]):
                    point = self.make_trial(values)
                    get_task(point.scenario).check(point.scenario)
                    if data:
                        make_plan(point.scenario)
                points.append(point)
            except FedkdError as error:
                faults.setdefault(str(error), (error, []))[1].append(format_params(values))
        if faults:
            raise _combine_errors(list(faults.values()))
        return tuple(points)


def _combine_errors(faults: Sequence[tuple[FedkdError, list[str]]]) -> ScenarioError:
    """Report the first few errors, each with the sweep points at which it occurs."""
    shown, omitted = faults[:MAX_ERRORS], faults[MAX_ERRORS:]
    for error, names in shown:
        others = f" and {len(names) - 1} more" if len(names) > 1 else ""
        error.add_hint(f"This happens with {names[0]}{others}.")
    hint = f"… and {len(omitted)} more errors." if omitted else None
    return ScenarioError(errors=[error for error, _ in shown], hint=hint)


def iter_grid(grid: Mapping[str, Sequence[Any]]) -> Iterator[TrialParams]:
    """Yield every combination of the axes' values, the last axis changing first."""
    for values in product(*grid.values()):
        yield dict(zip(grid, values, strict=True))


def iter_boundary_params(settings: SweepConfig) -> Iterator[TrialParams]:
    """Yield settings among which each end and each listed value occurs, one axis after the other.

    They are as many as the axes' values together, and show what is wrong with any value by itself.
    """
    axes = {
        key: (values.low, values.high) if isinstance(values, SearchRange) else values
        for key, values in settings.axes.items()
    }
    first = {key: values[0] for key, values in axes.items()}
    yield first
    for key, values in axes.items():
        yield from (first | {key: value} for value in values[1:])


def count_trials(settings: SweepConfig) -> int:
    """Return how many settings are tried."""
    return settings.num_trials if settings.space else prod(map(len, settings.grid.values()))


def describe_size(settings: SweepConfig, num_seeds: int) -> str:
    """Return the size of a sweep in words, such as ``6 settings × 3 seeds = 18 runs``."""
    points = count_trials(settings)
    settled, over, runs = (
        f"{count:,} {word}{'s' * (count > 1)}"
        for count, word in ((points, "setting"), (num_seeds, "seed"), (points * num_seeds, "run"))
    )
    at_most = "at most " if settings.space and settings.prune and num_seeds > 1 else ""
    return f"{settled} × {over} = {at_most}{runs}"


def check_unique(trials: Sequence[Trial]) -> None:
    """Raise :class:`ScenarioError` where two settings of a grid are one and the same run."""
    places: dict[Path, Trial] = {}
    for point in trials:
        other = places.setdefault(point.scenario.folder(), point)
        if other is not point:
            relation = f"be another run than {other.name}, but nothing in it depends on this key"
            remedy = "leaving the key out, or setting what it belongs to"
            raise ScenarioError(expected("sweep.grid", point.name, relation, remedy))


def format_params(values: TrialParams) -> str:
    """Return settings in short, by the last part of each key where that tells them apart."""
    titles = short_keys(tuple(values))
    return ", ".join(f"{titles[key]} = {to_toml(value)}" for key, value in values.items())


def short_keys(keys: Sequence[str]) -> dict[str, str]:
    """Return for each key as many of its last parts as no other one ends with."""
    names = {}
    for key in keys:
        parts = key.split(".")
        tails = (".".join(parts[-count:]) for count in range(1, len(parts) + 1))
        others = [f".{other}" for other in keys if other != key]
        names[key] = next(
            (tail for tail in tails if not any(o.endswith(f".{tail}") for o in others)), key
        )
    return names


def to_toml(value: Any) -> str:
    """Return a value on one line of TOML."""
    if isinstance(value, Mapping):
        items = (tomli_w.dumps({k: 0}).removesuffix("0\n") + to_toml(v) for k, v in value.items())
        return f"{{ {', '.join(items)} }}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(to_toml, value))}]"
    return tomli_w.dumps({"v": value}).removeprefix("v = ").rstrip("\n")
