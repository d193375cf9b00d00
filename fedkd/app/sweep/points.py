"""Expand the parameters of a sweep into validated trial scenarios."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from itertools import product
from math import prod
from pathlib import Path
from typing import Any

import tomli_w

from fedkd.app.run.task_type import get_task, make_plan
from fedkd.app.scenario.config import AnyScenario
from fedkd.app.scenario.load import add_error_locations, load_trial
from fedkd.errors import FedkdError, ScenarioError, rescope_error_key
from fedkd.federation.run_directory import RunDirectory

TrialParams = Mapping[str, Any]  # Parameter values by dotted scenario key.
Grid = Mapping[str, Sequence[Any]]  # The values to try, by dotted scenario key.
MAX_ERRORS = 12


@dataclass(frozen=True)
class Trial:
    """One combination of parameter values and the resulting scenario."""

    params: TrialParams
    scenario: AnyScenario
    # A relative `run.output_dir` must still be found after the working directory has changed.
    working_dir: Path = field(default_factory=Path.cwd, repr=False, compare=False)

    @property
    def name(self) -> str:
        """A short display name, such as ``alpha = 0.1, weights = "norm"``."""
        return format_params(self.params)

    @property
    def folders(self) -> list[RunDirectory]:
        """The output directory of each seed."""
        scenario = self.scenario
        return [RunDirectory(self.working_dir / scenario.folder(seed)) for seed in scenario.seeds]


class TrialSource(ABC):
    """What the trials of a sweep are built from: a scenario file, or the arguments in Python."""

    @abstractmethod
    def load(self, values: TrialParams) -> AnyScenario:
        """Return the scenario with these parameter values."""

    def locate_errors(self, values: TrialParams) -> AbstractContextManager[None]:
        """Return a context that adds the file and line, if there are any, to a trial's errors."""
        return nullcontext()

    def make_trial(self, values: TrialParams) -> Trial:
        """Create a trial from parameter values; raise :class:`ScenarioError` if it is invalid."""
        scenario = self.load(values)
        if scenario.sweep and scenario.sweep.varies_algorithm:  # See `check_settings_are_used`.
            return Trial(values, scenario)
        return Trial(values, scenario.model_copy(update={"sweep": None}))

    def check(self, settings: Iterable[TrialParams], *, data: bool = False) -> tuple[Trial, ...]:
        """Create and validate trials. With ``data``, also load and check their data (slower).

        Raises:
            ScenarioError: If any trial is invalid. Each distinct error is reported once.
        """
        trials = []
        errors: dict[str, tuple[FedkdError, list[str]]] = {}
        for values in settings:
            try:
                with self.locate_errors(values):
                    trial = self.make_trial(values)
                    get_task(trial.scenario).check(trial.scenario)
                    if data:
                        make_plan(trial.scenario)
                trials.append(trial)
            except FedkdError as error:
                errors.setdefault(str(error), (error, []))[1].append(format_params(values))
        if errors:
            raise _combine_errors(list(errors.values()))
        return tuple(trials)


@dataclass(frozen=True)
class SweepFile(TrialSource):
    """A scenario file with a ``[sweep]`` table, and its command-line overrides.

    Attributes:
        file: Its path, or the name of a bundled scenario.
        overrides: Changes to all trials, in the format of ``--set``.
        grid_key: What errors call the grid: the key or option with which the user gave it.
    """

    file: str | Path
    overrides: tuple[str, ...] = ()
    grid_key: str = "sweep.grid"

    def load(self, values: TrialParams) -> AnyScenario:
        """Load the file with these parameter values."""
        changes = [f"{key}={to_toml(value)}" for key, value in values.items()]
        with rescope_error_key("--set", self.grid_key):
            return load_trial(self.file, self.overrides, changes)

    def locate_errors(self, values: TrialParams) -> AbstractContextManager[None]:
        """Return a context that adds the file and line to the errors of keys that the file sets."""
        return add_error_locations(self.file, [*self.overrides, *values])


def _combine_errors(errors: Sequence[tuple[FedkdError, list[str]]]) -> ScenarioError:
    """Combine the first few errors, naming the trials in which each occurs."""
    shown, omitted = errors[:MAX_ERRORS], errors[MAX_ERRORS:]
    for error, names in shown:
        others = f" and {len(names) - 1} more" if len(names) > 1 else ""
        error.add_hint(f"This happens with {names[0]}{others}.")
    hint = f"… and {len(omitted)} more errors." if omitted else None
    return ScenarioError(errors=[error for error, _ in shown], hint=hint)


def iter_grid(grid: Grid) -> Iterator[TrialParams]:
    """Yield the Cartesian product of the grid axes, with the last axis varying fastest."""
    for values in product(*grid.values()):
        yield dict(zip(grid, values, strict=True))


def iter_one_at_a_time(grid: Grid) -> Iterator[TrialParams]:
    """Vary one parameter at a time, to cover every listed value in few trials."""
    first = {key: values[0] for key, values in grid.items()}
    yield first
    for key, values in grid.items():
        yield from (first | {key: value} for value in values[1:])


def count_trials(grid: Grid) -> int:
    """Return the number of trials in a grid."""
    return prod(map(len, grid.values()))


def describe_size(grid: Grid, num_seeds: int) -> str:
    """Describe the size of a sweep, such as ``6 trials × 3 seeds = 18 runs``."""
    total = count_trials(grid)
    trials, seeds, runs = (
        f"{count:,} {word}{'s' if count > 1 else ''}"
        for count, word in ((total, "trial"), (num_seeds, "seed"), (total * num_seeds, "run"))
    )
    return f"{trials} × {seeds} = {runs}"


def check_unique(trials: Sequence[Trial]) -> None:
    """Raise :class:`ScenarioError` if two grid trials resolve to the same configuration."""
    seen: dict[Path, Trial] = {}
    for trial in trials:
        other = seen.setdefault(trial.scenario.folder(), trial)
        if other is not trial:
            raise ScenarioError(
                f"In $key, the trials $value and {other.name!r} resolve to the same configuration.",
                key="sweep.grid",
                value=trial.name,
                hint="Remove the key that has no effect, or enable the feature that uses it.",
                code="duplicate_trials",
            )


def format_params(values: TrialParams) -> str:
    """Format parameters as ``key = value`` pairs with abbreviated keys."""
    titles = short_keys(tuple(values))
    return ", ".join(f"{titles[key]} = {to_toml(value)}" for key, value in values.items())


def short_keys(keys: Sequence[str]) -> dict[str, str]:
    """Map each dotted key to its shortest unambiguous suffix."""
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
    """Serialize a value as inline TOML."""
    if isinstance(value, Mapping):
        items = (tomli_w.dumps({k: 0}).removesuffix("0\n") + to_toml(v) for k, v in value.items())
        return f"{{ {', '.join(items)} }}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(to_toml, value))}]"
    return tomli_w.dumps({"v": value}).removeprefix("v = ").rstrip("\n")
