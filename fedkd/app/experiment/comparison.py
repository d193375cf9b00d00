"""Load runs for comparison, diff their settings and check that they share a test set."""

from __future__ import annotations

import string
from collections.abc import Sequence
from pathlib import Path

from fedkd.app.experiment.results import open_results
from fedkd.app.experiment.settings import diff_settings, flatten_settings, read_scenario_values
from fedkd.app.report.comparison import ComparedRun
from fedkd.app.report.results import SeedResult, load_results
from fedkd.app.scenario.sharing import PathMask
from fedkd.data.types.storage import read_keys
from fedkd.errors import DataError


def load_runs(folders: Sequence[Path]) -> tuple[ComparedRun, ...]:
    """Load the runs to compare, named A, B, C, etc. A scenario directory selects its newest run.

    Raises:
        DataError: If there are fewer than two runs, a run has no completed seed, or the test sets
            differ.
    """
    if len(folders) < 2:
        message = "A comparison needs at least two runs, but got $value."
        hint = "Run `fedkd list` to see the available runs."
        raise DataError(message, key="runs", value=[str(f) for f in folders], hint=hint)
    names = string.ascii_uppercase if len(folders) <= 26 else range(1, len(folders) + 1)
    runs = []
    for name, path in zip(names, folders, strict=False):
        with open_results(path) as (task, folder):
            runs.append(ComparedRun(str(name), task.load_metrics(folder), load_results(folder)))
    for run, path in zip(runs[1:], folders[1:], strict=True):
        _check_same_data(runs[0], run, (str(folders[0]), str(path)))
    return tuple(runs)


def compare_settings(runs: Sequence[ComparedRun]) -> dict[str, tuple[str, ...]]:
    """Return the settings that differ between the runs and can affect their results."""
    return diff_settings([_settings(run.results[0]) for run in runs])


def shareable_settings(runs: Sequence[ComparedRun]) -> dict[str, tuple[str, ...]]:
    """Return :func:`compare_settings` with placeholders for local paths."""
    mask = PathMask()
    scenarios = (mask.read(run.results[0].folder.scenario) for run in runs)
    return diff_settings([flatten_settings(scenario) for scenario in scenarios])


def _settings(result: SeedResult) -> dict[str, str]:
    return flatten_settings(read_scenario_values(result.folder.scenario))


def _check_same_data(first: ComparedRun, other: ComparedRun, paths: tuple[str, str]) -> None:
    common = {r.seed for r in first.results} & {r.seed for r in other.results}
    if common:
        seed = min(common)
        left, right = (next(r for r in run.results if r.seed == seed) for run in (first, other))
    else:
        left, right = first.results[0], other.results[0]
    if left.hashes.get("held_out") != right.hashes.get("held_out"):
        message = "The runs $value were not scored against the same teacher predictions."
        hint = "Without a test set, runs must share their texts, teachers and a seed."
        raise DataError(message, key="runs", value=paths, code="teacher_mismatch", hint=hint)
    if first.metrics.titles == other.metrics.titles and _test_set(left) == _test_set(right):
        return
    settings = compare_settings([first, other])
    keys = [key for key in settings if key.startswith(("data", "labels"))]
    details = "; ".join(f"{key} is {' and '.join(settings[key])}" for key in keys[:4])
    seeds = [[result.seed for result in run.results] for run in (first, other)]
    fallback = "the data files changed" if common else f"the seeds {seeds} do not overlap"
    message = f"The runs $value were evaluated on different test sets ({details or fallback})."
    hint = "Compare runs with the same [data] and [labels], or view each with `fedkd show`."
    raise DataError(message, key="runs", value=paths, code="test_set_mismatch", hint=hint)


def _test_set(result: SeedResult) -> object:
    """Identify a test set by its class names and sorted texts, or its source if it was deleted."""
    file = result.folder.public / "test.jsonl"
    if file.is_file():
        return tuple(result.class_names), sorted(read_keys(file))
    return tuple(result.class_names), _settings(result).get("data.source")
