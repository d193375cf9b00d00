"""Run or resume the trials of a sweep and evaluate their students."""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import isfinite

from fedkd._utils.cache.stages import read_stamps
from fedkd._utils.progress import label_stages
from fedkd._utils.registry import load_plugins
from fedkd.app.experiment.integrity import describe_crash, report_corruption
from fedkd.app.experiment.runner import pending_seeds, run_scenario
from fedkd.app.report.metrics import Metric
from fedkd.app.report.results import mean_bytes_sent, read_result, seed_guarantee
from fedkd.app.scenario.config import AnyScenario
from fedkd.app.sweep.points import Trial
from fedkd.app.tasks.task_type import check_resumable, get_task
from fedkd.errors import FedkdError, shareable_error
from fedkd.federation.run_directory import RunDirectory

COST_METRICS = {
    "epsilon": Metric("Epsilon", False, "epsilon", "epsilon", 2),
    "bytes": Metric("Bytes sent by all clients", False, "bytes sent", "bytes sent by clients", 0),
    "size": Metric("Student size (bytes)", False, "student bytes", "student size", 0),
    "seconds": Metric("Seconds", False, "seconds", "seconds", 1),
}
StudentMetrics = Mapping[str, Mapping[str, float]]  # Keyed by student, in method order.


@dataclass(frozen=True)
class TrialResult:
    """The student metrics of a trial by seed, or an ``error`` message if the trial failed.

    The message is for the terminal. Files get ``error_kind``, which quotes no cells or paths.
    """

    seeds: Mapping[int, StudentMetrics]
    error: str = ""
    error_kind: str = ""

    def score(self, seed: int, method: int, name: str) -> float | None:
        """Return a metric of the method at index ``method``, or None if it is missing."""
        students = tuple(self.seeds.get(seed, {}).values())
        if len(students) == 1:  # Without teachers, one student stands for every method.
            method = 0
        return students[method].get(name) if method < len(students) else None


def run_trial(trial: Trial, metric_names: Collection[str], label: str = "trial") -> TrialResult:
    """Run a trial as ``fedkd run`` would, unless it is already complete, and evaluate it.

    Errors other than a full disk are returned in the result, so that the sweep can continue.
    Occasional lines of progress start with ``label``.
    """
    try:
        with report_corruption(trial.scenario.folder()), label_stages(label, throttle=True):
            _run_if_incomplete(trial)
            seeds = trial.scenario.seeds
            return TrialResult({s: _evaluate_seed(trial.scenario, s, metric_names) for s in seeds})
    except FedkdError as error:
        return TrialResult({}, str(error), shareable_error(error))
    except Exception as error:
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            raise
        return TrialResult({}, describe_crash(error), shareable_error(error))


def _run_if_incomplete(trial: Trial) -> None:
    scenario = trial.scenario
    load_plugins(scenario.plugins)
    check_resumable(scenario)
    if pending_seeds(scenario):
        run_scenario(scenario)


def _evaluate_seed(
    scenario: AnyScenario, seed: int, metric_names: Collection[str]
) -> StudentMetrics:
    folder = RunDirectory(scenario.folder(seed))
    names = [name for name in metric_names if name not in COST_METRICS]
    students = get_task(scenario).evaluate(scenario, seed, names)
    costs = _costs(folder, metric_names)
    metrics = {key: {**student, **costs} for key, student in students.items()}
    if "size" in metric_names:
        for key, student in metrics.items():
            weights = folder.student(key).glob("*.safetensors")
            student["size"] = float(sum(file.stat().st_size for file in weights))
    return {
        key: {name: value for name, value in student.items() if isfinite(value)}
        for key, student in metrics.items()
    }


def _costs(folder: RunDirectory, names: Collection[str]) -> dict[str, float]:
    """Return a run's upload bytes, duration and epsilon (if all clients use DP), as requested."""
    costs: dict[str, float] = {}
    if "bytes" in names:
        costs["bytes"] = mean_bytes_sent([read_result(folder)])
    if "seconds" in names:
        # Count reused stages at their original cost, or later trials would always look faster.
        reused = [
            s for s in read_stamps(folder.root) if "reused" in s and s["stage"] != "baselines"
        ]
        saved = sum(stamp["seconds"] for stamp in reused)
        costs["seconds"] = float(sum(read_result(folder).seconds.values()) + saved)
    if "epsilon" in names:
        epsilon = seed_guarantee(folder).epsilon
        if epsilon is not None:
            costs["epsilon"] = epsilon
    return costs
