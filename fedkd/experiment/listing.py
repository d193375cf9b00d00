"""Which runs lie below a folder, how far each is, and what it came to."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from fedkd._utils.files import file_lock, read_json_or_none, suggest_path
from fedkd.errors import DataError, expected
from fedkd.experiment.settings import diff_settings, flatten_settings, read_scenario_values
from fedkd.format_version import FORMAT_VERSION, read_marker
from fedkd.report.formatting import MINUS, format_number, join_words
from fedkd.report.summary import best_to_dict
from fedkd.run_directory import RunDirectory, lock_file, started_seeds
from fedkd.task import task_from_results

RunState = Literal["running", "stopped", "done", "incompatible"]


@dataclass(frozen=True)
class RunInfo:
    """A configuration's results.

    Attributes:
        folder: of the configuration.
        scenario: its name.
        settings: its keys that can change a result, flat.
        state: whether a process works there, or all seeds that were asked for are finished.
        completed_seeds: the seeds that are.
        missing_seeds: those that were begun or asked for and are not.
    """

    folder: Path
    scenario: str
    settings: Mapping[str, str]
    state: RunState
    completed_seeds: tuple[int, ...]
    missing_seeds: tuple[int, ...]

    def describe(self) -> str:
        """Return the scenario, the state and the seeds in words."""
        seeds = "seeds" if len(self.completed_seeds) > 1 else "seed"
        finished = (
            f"{seeds} {join_words(self.completed_seeds)}"
            if self.completed_seeds
            else "no seed is finished"
        )
        missing = f"; missing: {join_words(self.missing_seeds)}" if self.missing_seeds else ""
        return f"{self.scenario}: {self.state}, {finished}{missing}"

    def best(self) -> tuple[str, str] | None:
        """Return the best method and its figure; None where none was measured or can be read."""
        if not self.completed_seeds:
            return None
        summary = read_json_or_none(self.folder / "summary.json")
        with suppress(KeyError, TypeError, ValueError, AttributeError):  # damaged or stale
            if summary["seeds"] == list(self.completed_seeds):
                return _best_text(summary["best"])
        with suppress(Exception):  # what is damaged is told by `fedkd show`
            return _best_text(
                best_to_dict(task_from_results(self.folder).load_metrics(self.folder))
            )
        return None


def _best_text(best: Mapping[str, Any] | None) -> tuple[str, str] | None:
    """Return ``best`` of a summary as a method and, say, "SemD 0.025 ± 0.003"."""
    if best is None:
        return None
    low, high = best["interval"] or (best["mean"],) * 2
    spread = f" ± {format_number((high - low) / 2)}" if best["interval"] else ""
    figure = f"{best['title']} {format_number(best['mean'])}{spread}"
    return str(best["method"]), figure.replace(MINUS, "-")


def list_runs(folder: Path) -> tuple[RunInfo, ...]:
    """Return every run below a folder of results such as ``runs``, the latest last.

    ``folder`` may also be that of one scenario or configuration.

    Raises:
        DataError: there is no such folder.
    """
    if not folder.is_dir():
        similar = None if folder.exists() else suggest_path(folder)
        remedy = repr(similar) if similar else "the folder that `fedkd run` was called from"
        raise DataError(expected("folder", str(folder), "hold results", remedy))
    candidates = {seed.root.parent for seed in started_seeds(folder) if seed.root != folder}
    runs = [run for found in candidates if (run := read_run(found)) is not None]
    return tuple(sorted(runs, key=lambda run: (_changed(run), run.folder)))


def read_run(folder: Path) -> RunInfo | None:
    """Return the run of a configuration's folder; None for a folder of anything else."""
    seeds = {int(file.parent.name): file for file in _scenario_files(folder)}
    if not seeds:
        return None
    if any(read_marker(file.parent) != FORMAT_VERSION for file in seeds.values()):
        return RunInfo(folder, folder.parent.name, {}, "incompatible", (), tuple(sorted(seeds)))
    scenarios = [read_scenario_values(file) for file in seeds.values()]
    lists = [values.get("seeds") for values in scenarios]
    asked = {s for seeds in lists if isinstance(seeds, list) for s in seeds if isinstance(s, int)}
    finished = sorted(seed for seed in seeds if RunDirectory(folder / str(seed)).done)
    missing = sorted((asked | set(seeds)) - set(finished))
    state: RunState = "running" if is_running(folder) else "stopped" if missing else "done"
    known = next(filter(None, scenarios), {})
    name = str(known.get("name", folder.parent.name))
    settings = flatten_settings(known)
    return RunInfo(folder, name, settings, state, tuple(finished), tuple(missing))


def distinguishing_settings(runs: Sequence[RunInfo]) -> dict[Path, str]:
    """Return by folder in which settings runs of one scenario differ, as ``--set`` has them."""
    told: dict[Path, str] = {}
    for name in dict.fromkeys(run.scenario for run in runs):
        alike = [run for run in runs if run.scenario == name and run.state != "incompatible"]
        settings = diff_settings([run.settings for run in alike])
        for place, run in enumerate(alike):
            told[run.folder] = " ".join(f"{s.key}={s.values[place]}" for s in settings)
    return told


def is_running(folder: Path) -> bool:
    """Whether a process works on a configuration's results; its lock dies with it."""
    lock = lock_file(folder)
    if not lock.is_file():
        return False
    try:
        with file_lock(lock, wait=False):
            return False
    except BlockingIOError:
        return True
    except OSError:  # somebody else's results, which cannot be locked by us
        return False


def _scenario_files(folder: Path) -> Iterator[Path]:
    return (file for file in folder.glob("*/scenario.toml") if file.parent.name.isdecimal())


def _changed(run: RunInfo) -> float:
    """Return when the latest seed was begun."""
    return max(file.stat().st_mtime for file in _scenario_files(run.folder))
