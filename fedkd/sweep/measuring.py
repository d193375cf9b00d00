"""What one setting came to: its runs, finished where they were not, and their measures."""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import isfinite

from fedkd.engines.workers import run_all
from fedkd.errors import FedkdError
from fedkd.experiment.damage import describe_crash, explain_damage
from fedkd.experiment.runner import run_scenario, share_references
from fedkd.progress import Progress, silent
from fedkd.registry import use_plugins
from fedkd.report.measures import Measure
from fedkd.report.results import read_result, seed_guarantee
from fedkd.run_folder import RunFolder
from fedkd.sweep.points import SweepPoint
from fedkd.task import task_of

COSTS = {
    "epsilon": Measure("Epsilon (RDP)", False, "epsilon", "epsilon", 2),
    "bytes": Measure(
        "Bytes sent by all parties", False, "bytes sent", "bytes that parties sent", 0
    ),
    "size": Measure("Bytes of the student", False, "student's bytes", "bytes of the student", 0),
    "seconds": Measure("Seconds", False, "seconds", "seconds", 1),
}
StudentMeasures = Mapping[str, Mapping[str, float]]  # by student, in the order of methods


@dataclass(frozen=True)
class Job:
    """A setting that is to be run and measured.

    Attributes:
        point: the setting with its seeds.
        names: of the measures.
        twin: a setting with the same reference students, which may have trained them already.
    """

    point: SweepPoint
    names: tuple[str, ...]
    twin: SweepPoint | None = None


@dataclass(frozen=True)
class PointResult:
    """What a setting came to.

    Attributes:
        seeds: measures of each student, by seed.
        fault: why it could not be run; empty where it could.
    """

    seeds: Mapping[int, StudentMeasures]
    fault: str = ""

    def score(self, seed: int, method: int, name: str) -> float | None:
        """Return a measure of the student of one method, by its number; None where it has none."""
        students = tuple(self.seeds.get(seed, {}).values())
        return students[method].get(name) if method < len(students) else None


def is_complete(point: SweepPoint) -> bool:
    """Whether every seed of a setting is finished, with the references that it shall have."""
    scenario, task = point.scenario, task_of(point.scenario)
    return all(
        folder.done and (not scenario.run.references or task.has_references(scenario, folder))
        for folder in point.folders
    )


def run_jobs(jobs: Sequence[Job], progress: Progress) -> Iterator[tuple[Job, PointResult]]:
    """Run settings whose results lie in different folders, and yield each with its result.

    They run side by side inside :func:`~fedkd.engines.workers.open_workers`.
    """
    for job, result in zip(jobs, run_all(run_job, [(job,) for job in jobs]), strict=True):
        progress.advance(note=job.point.name)
        yield job, result


def run_job(job: Job) -> PointResult:
    """Run a setting as ``fedkd run`` does, unless that was done before, and measure it.

    What is wrong with one setting, be it a fault of its plugin's, is told in its result; the others
    go on.
    """
    try:
        with explain_damage(job.point.scenario.folder()):
            return _run_job(job)
    except FedkdError as error:
        return PointResult({}, str(error))
    except Exception as error:
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            raise
        return PointResult({}, describe_crash(error))


def _run_job(job: Job) -> PointResult:
    scenario = job.point.scenario
    use_plugins(scenario.plugins)
    if not is_complete(job.point):
        if job.twin is not None:
            for seed in scenario.seeds:
                share_references(job.twin.scenario, scenario, seed)
        with silent():
            run_scenario(job.point.on_one_core)
    return PointResult({seed: _measure(job, seed) for seed in scenario.seeds})


def _measure(job: Job, seed: int) -> StudentMeasures:
    """Return the measures of a finished seed, of each student."""
    scenario = job.point.scenario
    folder = RunFolder(scenario.folder(seed))
    names = [name for name in job.names if name not in COSTS]
    students = task_of(scenario).measure(scenario, seed, names)
    costs = _costs(folder, job.names)
    measured = {key: {**student, **costs} for key, student in students.items()}
    if "size" in job.names:
        for key, student in measured.items():
            weights = folder.student(key).rglob("*.safetensors")
            student["size"] = float(sum(file.stat().st_size for file in weights))
    return {
        key: {name: value for name, value in student.items() if isfinite(value)}
        for key, student in measured.items()
    }


def _costs(folder: RunFolder, names: Collection[str]) -> dict[str, float]:
    """Return what a seed cost its parties; an epsilon only where each of them has one."""
    costs: dict[str, float] = {}
    if "bytes" in names:
        traffic = read_result(folder).bytes.values()
        costs["bytes"] = float(sum(directions.get("up", 0) for directions in traffic))
    if "seconds" in names:
        costs["seconds"] = float(sum(read_result(folder).seconds.values()))
    if "epsilon" in names:
        epsilon = seed_guarantee(folder).epsilon_rdp
        if epsilon is not None:
            costs["epsilon"] = epsilon
    return costs
