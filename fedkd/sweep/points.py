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
from fedkd.run_folder import RunFolder
from fedkd.scenario.load import load_scenario, naming_lines
from fedkd.scenario.sweep import SearchRange, SweepSettings
from fedkd.scenario.tables import Scenario
from fedkd.task import make_plan, task_of

PointValues = Mapping[str, Any]  # settings by the scenario's key
MOST_FAULTS = 12


@dataclass(frozen=True)
class SweepPoint:
    """One setting: the scenario that ``fedkd run`` reads with :attr:`overrides`."""

    values: PointValues
    scenario: Scenario

    @property
    def overrides(self) -> tuple[str, ...]:
        """The setting as ``--set`` takes it."""
        return tuple(f"{key}={toml_text(value)}" for key, value in self.values.items())

    @property
    def name(self) -> str:
        """The setting in short, such as ``alpha = 0.1, weights = "norm"``."""
        return name_values(self.values)

    @property
    def on_one_core(self) -> Scenario:
        """The scenario where ``run.workers`` run settings side by side, and not parties."""
        run = self.scenario.run.model_copy(update={"workers": 1})
        return self.scenario.model_copy(update={"run": run})

    @property
    def folders(self) -> list[RunFolder]:
        """Where the results of each seed lie, or will lie."""
        return [RunFolder(self.scenario.folder(seed)) for seed in self.scenario.seeds]

    def with_seeds(self, seeds: Sequence[int]) -> SweepPoint:
        """Return the same setting with other seeds, whose results lie in the same folder."""
        return SweepPoint(self.values, self.scenario.model_copy(update={"seeds": tuple(seeds)}))


@dataclass(frozen=True)
class SweepFile:
    """A scenario file with ``[sweep]``, and what the command line lays over it."""

    file: str | Path
    overrides: tuple[str, ...] = ()

    def point(self, values: PointValues) -> SweepPoint:
        """Return a setting; raises :class:`ScenarioError` for one that no scenario can have."""
        changes = [f"{key}={toml_text(value)}" for key, value in values.items()]
        scenario = load_scenario(self.file, [*self.overrides, *changes])
        return SweepPoint(values, scenario.model_copy(update={"sweep": None}))

    def check(
        self, settings: Iterable[PointValues], *, data: bool = False
    ) -> tuple[SweepPoint, ...]:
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
                with naming_lines(self.file, [*self.overrides, *values]):
                    point = self.point(values)
                    task_of(point.scenario).check(point.scenario)
                    if data:
                        make_plan(point.scenario)
                points.append(point)
            except FedkdError as error:
                faults.setdefault(str(error), (error, []))[1].append(name_values(values))
        if faults:
            raise _combine_errors(list(faults.values()))
        return tuple(points)


def _combine_errors(faults: Sequence[tuple[FedkdError, list[str]]]) -> ScenarioError:
    """Report the first few errors, each with the sweep points at which it occurs."""
    shown, omitted = faults[:MOST_FAULTS], faults[MOST_FAULTS:]
    for error, names in shown:
        others = f" and {len(names) - 1} more" if len(names) > 1 else ""
        error.add_hint(f"This happens with {names[0]}{others}.")
    hint = f"… and {len(omitted)} more errors." if omitted else None
    return ScenarioError(errors=[error for error, _ in shown], hint=hint)


def grid_values(grid: Mapping[str, Sequence[Any]]) -> Iterator[PointValues]:
    """Yield every combination of the axes' values, the last axis changing first."""
    for values in product(*grid.values()):
        yield dict(zip(grid, values, strict=True))


def corner_values(settings: SweepSettings) -> Iterator[PointValues]:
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


def count_points(settings: SweepSettings) -> int:
    """Return how many settings are tried."""
    return settings.trials if settings.space else prod(map(len, settings.grid.values()))


def describe_size(settings: SweepSettings, seeds: int) -> str:
    """Return the size of a sweep in words, such as ``6 settings × 3 seeds = 18 runs``."""
    points = count_points(settings)
    settled, over, runs = (
        f"{count:,} {word}{'s' * (count > 1)}"
        for count, word in ((points, "setting"), (seeds, "seed"), (points * seeds, "run"))
    )
    at_most = "at most " if settings.space and settings.prune and seeds > 1 else ""
    return f"{settled} × {over} = {at_most}{runs}"


def require_different(points: Sequence[SweepPoint]) -> None:
    """Raise :class:`ScenarioError` where two settings of a grid are one and the same run."""
    places: dict[Path, SweepPoint] = {}
    for point in points:
        other = places.setdefault(point.scenario.folder(), point)
        if other is not point:
            relation = f"be another run than {other.name}, but nothing in it depends on this key"
            remedy = "leaving the key out, or setting what it belongs to"
            raise ScenarioError(expected("sweep.grid", point.name, relation, remedy))


def name_values(values: PointValues) -> str:
    """Return settings in short, by the last part of each key where that tells them apart."""
    titles = short_keys(tuple(values))
    return ", ".join(f"{titles[key]} = {toml_text(value)}" for key, value in values.items())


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


def toml_text(value: Any) -> str:
    """Return a value on one line of TOML."""
    if isinstance(value, Mapping):
        items = (tomli_w.dumps({k: 0}).removesuffix("0\n") + toml_text(v) for k, v in value.items())
        return f"{{ {', '.join(items)} }}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(toml_text, value))}]"
    return tomli_w.dumps({"v": value}).removeprefix("v = ").rstrip("\n")
