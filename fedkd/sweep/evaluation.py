"""What one setting came to: its runs, finished where they were not, and their measures."""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import isfinite

from fedkd._utils.progress import Progress, disable_progress
from fedkd.engines.workers import parallel_starmap
from fedkd.errors import FedkdError
from fedkd.experiment.integrity import describe_crash, report_corruption
from fedkd.experiment.runner import copy_baselines, run_scenario
from fedkd.registry import load_plugins
from fedkd.report.metrics import Metric
from fedkd.report.results import read_result, seed_guarantee
from fedkd.run_directory import RunDirectory
from fedkd.sweep.points import Trial
from fedkd.task import get_task

COST_METRICS = {
    "epsilon": Metric("Epsilon (RDP)", False, "epsilon", "epsilon", 2),
    "bytes": Metric("Bytes sent by all clients", False, "bytes sent", "bytes that clients sent", 0),
    "size": Metric("Bytes of the student", False, "student's bytes", "bytes of the student", 0),
    "seconds": Metric("Seconds", False, "seconds", "seconds", 1),
}
StudentMetrics = Mapping[str, Mapping[str, float]]  # by student, in the order of methods


@dataclass(frozen=True)
class TrialJob:
    """A setting that is to be run and measured.

    Attributes:
        trial: the setting with its seeds.
        metric_names: of the measures.
        baseline_source: a setting with the same reference students, which may have trained them already.
    """

    trial: Trial
    metric_names: tuple[str, ...]
    baseline_source: Trial | None = None


@dataclass(frozen=True)
class TrialResult:
    """What a setting came to.

    Attributes:
        seeds: measures of each student, by seed.
        error: why it could not be run; empty where it could.
    """

    seeds: Mapping[int, StudentMetrics]
    error: str = ""

    def score(self, seed: int, method: int, name: str) -> float | None:
        """Return a measure of the student of one method, by its number; None where it has none."""
        students = tuple(self.seeds.get(seed, {}).values())
        return students[method].get(name) if method < len(students) else None


def is_complete(trial: Trial) -> bool:
    """Whether every seed of a setting is finished, with the references that it shall have."""
    scenario, task = trial.scenario, get_task(trial.scenario)
    return all(
        folder.done and (not scenario.run.baselines or task.has_baselines(scenario, folder))
        for folder in trial.folders
    )


def run_jobs(
    jobs: Sequence[TrialJob], progress: Progress
) -> Iterator[tuple[TrialJob, TrialResult]]:
    """Run settings whose results lie in different folders, and yield each with its result.

    They run side by side inside :func:`~fedkd.engines.workers.worker_pool`.
    """
    for job, result in zip(jobs, parallel_starmap(run_job, [(job,) for job in jobs]), strict=True):
        progress.advance(postfix=job.trial.name)
        yield job, result


def run_job(job: TrialJob) -> TrialResult:
    """Run a setting as ``fedkd run`` does, unless that was done before, and measure it.

    What is wrong with one setting, be it a fault of its plugin's, is told in its result; the others
    go on.
    """
    try:
        with report_corruption(job.trial.scenario.folder()):
            return _run_job(job)
    except FedkdError as error:
        return TrialResult({}, str(error))
    except Exception as error:
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            raise
        return TrialResult({}, describe_crash(error))


def _run_job(job: TrialJob) -> TrialResult:
    scenario = job.trial.scenario
    load_plugins(scenario.plugins)
    if not is_complete(job.trial):
        if job.baseline_source is not None:
            for seed in scenario.seeds:
                copy_baselines(job.baseline_source.scenario, scenario, seed)
        with disable_progress():
            run_scenario(job.trial.single_worker_scenario)
    return TrialResult({seed: _measure(job, seed) for seed in scenario.seeds})


def _measure(job: TrialJob, seed: int) -> StudentMetrics:
    """Return the measures of a finished seed, of each student."""
    scenario = job.trial.scenario
    folder = RunDirectory(scenario.folder(seed))
    names = [name for name in job.metric_names if name not in COST_METRICS]
    students = get_task(scenario).evaluate(scenario, seed, names)
    costs = _costs(folder, job.metric_names)
    measured = {key: {**student, **costs} for key, student in students.items()}
    if "size" in job.metric_names:
        for key, student in measured.items():
            weights = folder.student(key).rglob("*.safetensors")
            student["size"] = float(sum(file.stat().st_size for file in weights))
    return {
        key: {name: value for name, value in student.items() if isfinite(value)}
        for key, student in measured.items()
    }


def _costs(folder: RunDirectory, names: Collection[str]) -> dict[str, float]:
    """Return what a seed cost its clients; an epsilon only where each of them has one."""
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
