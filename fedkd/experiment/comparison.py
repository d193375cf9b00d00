"""Finds the runs that are to be compared, what their scenarios differ in, and whether data do."""

from __future__ import annotations

import string
from collections.abc import Sequence
from pathlib import Path

from fedkd._utils.files import read_rows
from fedkd.errors import DataError, expected
from fedkd.experiment.results import find_config_dir
from fedkd.experiment.settings import (
    SettingDiff,
    diff_settings,
    flatten_settings,
    read_scenario_values,
)
from fedkd.report.comparison import ComparedRun
from fedkd.report.results import SeedResult, load_results
from fedkd.task import task_from_results


def load_runs(folders: Sequence[Path]) -> tuple[ComparedRun, ...]:
    """Read finished runs and call them A, B, C and so on.

    Args:
        folders: of configurations, or of scenarios, whose newest configuration is taken.

    Raises:
        DataError: there are fewer than two, one has no finished seed, or they were
            not measured on the same test rows; what differs in their scenarios is named.
    """
    if len(folders) < 2:
        relation = "be two or more"
        raise DataError(expected("runs", [str(f) for f in folders], relation, "`fedkd list`"))
    names = string.ascii_uppercase if len(folders) <= 26 else range(1, len(folders) + 1)
    runs = []
    for name, place in zip(names, folders, strict=False):
        folder = find_config_dir(place)
        figures = task_from_results(folder).load_metrics(folder)
        runs.append(ComparedRun(str(name), figures, load_results(folder)))
    for run, place in zip(runs[1:], folders[1:], strict=True):
        _check_same_data(runs[0], run, (str(folders[0]), str(place)))
    return tuple(runs)


def compare_settings(runs: Sequence[ComparedRun]) -> tuple[SettingDiff, ...]:
    """Return every key that can change a result and does not say the same in all scenarios."""
    return diff_settings([_settings(run.results[0]) for run in runs])


def _settings(result: SeedResult) -> dict[str, str]:
    return flatten_settings(read_scenario_values(result.folder.scenario))


def _check_same_data(first: ComparedRun, other: ComparedRun, places: tuple[str, str]) -> None:
    common = {r.seed for r in first.results} & {r.seed for r in other.results}
    if common:
        seed = min(common)
        one, two = (next(r for r in run.results if r.seed == seed) for run in (first, other))
    else:
        one, two = first.results[0], other.results[0]
    if first.metrics.titles == other.metrics.titles and _test_rows(one) == _test_rows(two):
        return
    data = [s for s in compare_settings([first, other]) if s.key.startswith(("data", "labels"))]
    what = "; ".join(f"{s.key} is {s.values[0]} and {s.values[1]}" for s in data[:4])
    seeds = [[result.seed for result in run.results] for run in (first, other)]
    why = "their files have changed" if common else f"no seed is in both of {seeds}"
    relation = f"be measured on the same test rows ({what or why})"
    remedy = "runs that share [data] and [labels], or `fedkd show` for each"
    raise DataError(expected("runs", places, relation, remedy))


def _test_rows(result: SeedResult) -> object:
    """Return what must be equal for figures to be comparable: labels and texts, in any order."""
    file = result.folder.public / "test.jsonl"
    if file.is_file():
        return tuple(result.class_names), sorted(map(str, read_rows(file).get("text", ())))
    return tuple(result.class_names), _settings(result).get("data.source")  # texts were removed
