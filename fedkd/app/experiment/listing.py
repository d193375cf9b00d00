"""Find the runs in a results directory and summarize their progress."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from fedkd._utils.files import file_lock, suggest_path
from fedkd._utils.format_version import FORMAT_VERSION, read_marker
from fedkd.app.report.formatting import format_epsilon, format_interval, join_words
from fedkd.app.scenario.settings import diff_settings, flatten_settings, read_scenario_values
from fedkd.app.tasks.task_type import task_from_results
from fedkd.errors import DataError
from fedkd.federation.progress import read_rounds
from fedkd.federation.run_directory import RunDirectory, lock_file, started_seeds

RunState = Literal["running", "stopped", "done", "incompatible"]


@dataclass(frozen=True)
class RunInfo:
    """The status of one scenario configuration across its seeds.

    Attributes:
        folder: Configuration directory.
        scenario: Scenario name.
        settings: Settings that can affect the results, by dotted key.
        state: Whether the run is running, stopped early, done or from an incompatible version.
        completed_seeds: Seeds that have finished.
        missing_seeds: Seeds that were requested or started but have not finished.
    """

    folder: Path
    scenario: str
    settings: Mapping[str, str]
    state: RunState
    completed_seeds: tuple[int, ...]
    missing_seeds: tuple[int, ...]

    def describe(self) -> str:
        """Summarize the scenario name, state and seeds in one line."""
        seeds = self.completed_seeds
        noun = "seeds" if len(seeds) > 1 else "seed"
        finished = f"{noun} {join_words(seeds)}" if seeds else "no completed seeds"
        missing = f"; missing: {join_words(self.missing_seeds)}" if self.missing_seeds else ""
        return f"{self.scenario}: {self.state}, {finished}{missing}"

    def describe_rounds(self) -> Iterator[str]:
        """Yield a line per round of the unfinished seeds, or of the first if all are finished."""
        for seed in self.missing_seeds or self.completed_seeds[:1]:
            for metrics in read_rounds(RunDirectory(self.folder / str(seed))):
                yield f"  seed {seed}, {metrics}"

    def best(self) -> tuple[str, str, str] | None:
        """Return the best method, its formatted metric and its ε, or None if unavailable."""
        with suppress(Exception):  # `fedkd show` explains missing or corrupt results.
            summary = task_from_results(self.folder).load_metrics(self.folder)
            if best := summary.best:
                metric = summary.titles[summary.primary_metric]
                value = format_interval(best.metrics[summary.primary_metric].interval)
                name = best.name if summary.has_teachers else "(no teachers)"
                score = f"{metric.short_name or metric.title} {value}"
                return name, score, format_epsilon(best.epsilon)
        return None


def list_runs(folder: Path) -> tuple[RunInfo, ...]:
    """Return the runs in a results, scenario or configuration directory, oldest first.

    Raises:
        DataError: If the directory does not exist.
    """
    if not folder.is_dir():
        raise DataError(
            "There is no results directory $value.",
            key="folder",
            value=str(folder),
            suggestion=None if folder.exists() else suggest_path(folder),
            hint="By default, `fedkd run` writes to runs/ in its working directory.",
        )
    candidates = {seed.root.parent for seed in started_seeds(folder) if seed.root != folder}
    runs = [run for run in map(read_run, candidates) if run is not None]
    return tuple(sorted(runs, key=lambda run: (_last_start_time(run), run.folder)))


def read_run(folder: Path) -> RunInfo | None:
    """Read the status of a configuration directory, or return None if it is not one."""
    seeds = {int(file.parent.name): file for file in _scenario_files(folder)}
    if not seeds:
        return None
    if any(read_marker(file.parent) != FORMAT_VERSION for file in seeds.values()):
        return RunInfo(folder, folder.parent.name, {}, "incompatible", (), tuple(sorted(seeds)))
    scenarios = [read_scenario_values(file) for file in seeds.values()]
    lists = [values.get("seeds") for values in scenarios]
    wanted_seeds = {
        s for seeds in lists if isinstance(seeds, list) for s in seeds if isinstance(s, int)
    }
    finished = sorted(seed for seed in seeds if RunDirectory(folder / str(seed)).done)
    missing = sorted((wanted_seeds | set(seeds)) - set(finished))
    state: RunState = "stopped" if missing else "done"
    # A deployed job locks only the directory of its current seed.
    if is_running(folder) or any(is_running(folder / str(seed)) for seed in missing):
        state = "running"
    scenario = next(filter(None, scenarios), {})
    name = str(scenario.get("name", folder.parent.name))
    settings = flatten_settings(scenario)
    return RunInfo(folder, name, settings, state, tuple(finished), tuple(missing))


def distinguishing_settings(runs: Sequence[RunInfo]) -> dict[Path, str]:
    """Map each run to the ``KEY=VALUE`` settings that vary among the runs of its scenario."""
    differences: dict[Path, str] = {}
    for name in dict.fromkeys(run.scenario for run in runs):
        group = [run for run in runs if run.scenario == name and run.state != "incompatible"]
        settings = diff_settings([run.settings for run in group])
        for index, run in enumerate(group):
            differences[run.folder] = " ".join(
                f"{key}={row[index]}" for key, row in settings.items()
            )
    return differences


def is_running(folder: Path) -> bool:
    """Return whether a process currently holds the lock on a configuration or seed."""
    lock = lock_file(folder)
    if not lock.is_file():
        return False
    try:
        with file_lock(lock, wait=False):
            return False
    except BlockingIOError:
        return True
    except OSError:  # The lock file may belong to another user.
        return False


def _scenario_files(folder: Path) -> Iterator[Path]:
    return (file for file in folder.glob("*/scenario.toml") if file.parent.name.isdecimal())


def _last_start_time(run: RunInfo) -> float:
    return max(file.stat().st_mtime for file in _scenario_files(run.folder))
