"""Runs a sweep: every setting that is not finished, side by side, and then its page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from fedkd._utils.files import write_json
from fedkd._utils.progress import LogFunction, Progress
from fedkd.data.samples import format_truncated
from fedkd.engines.workers import worker_pool
from fedkd.errors import DataError, expected
from fedkd.run_directory import lock_run_directory
from fedkd.sweep.evaluation import TrialJob, TrialResult, run_jobs
from fedkd.sweep.page import write_sweep_page
from fedkd.sweep.plan import SweepPlan
from fedkd.sweep.points import Trial, TrialParams
from fedkd.sweep.results import EvaluatedTrial, SweepResults
from fedkd.sweep.search import OptunaSearch, mean_score, require_optuna

# What reference students follow from; those of topic models, also from how they are taught.
PARTITION_KEYS = {"data", "labels", "clients", "student", "server", "topics"}
TRAINING_KEYS = {"teacher", "method", "aggregation", "privacy"}


@dataclass
class SweepRunner:
    """Runs and measures the settings of a plan.

    Attributes:
        plan: what is run.
        progress: one line for all runs.
    """

    plan: SweepPlan
    progress: Progress
    _twins: dict[str, Trial] = field(default_factory=dict)

    def run(self, trials: Sequence[Trial]) -> list[TrialResult]:
        """Return what each of these settings came to; those that are the same are run once."""
        different = list({point.scenario.folder(): point for point in trials}.values())
        names = tuple(self.plan.metrics)
        jobs = [TrialJob(point, names, self._twin(point)) for point in different]
        outcomes = {
            job.trial.scenario.folder(): outcome for job, outcome in run_jobs(jobs, self.progress)
        }
        return [outcomes[point.scenario.folder()] for point in trials]

    def search(self) -> list[EvaluatedTrial]:
        """Let the search draw settings, and return them in its order."""
        plan, measured = self.plan, dict[int, EvaluatedTrial]()
        seeds, (objective, *_) = plan.scenario.seeds, plan.metrics

        def evaluate(drawn: Mapping[int, TrialParams], count: int) -> dict[int, float | None]:
            points = {
                number: plan.source.make_trial(values).with_seeds(seeds[:count])
                for number, values in drawn.items()
            }
            for (number, point), outcome in zip(
                points.items(), self.run(list(points.values())), strict=True
            ):
                measured[number] = EvaluatedTrial(point, outcome)
            scores = {
                number: [
                    measured[number].result.score(seed, plan.settings.method_index, objective)
                    for seed in seeds[:count]
                ]
                for number in drawn
            }
            return {number: mean_score(values) for number, values in scores.items()}

        maximize = plan.metrics[objective].higher_is_better is not False
        OptunaSearch(plan.settings, len(seeds), seeds[0], maximize, plan.folder).run(evaluate)
        return [measured[number] for number in sorted(measured)]

    def _twin(self, point: Trial) -> Trial | None:
        """Return the first setting with the same reference students; None where this is it."""
        tables = PARTITION_KEYS | TRAINING_KEYS if point.scenario.topics else PARTITION_KEYS
        values = point.scenario.resolved_config()
        twin = self._twins.setdefault(repr([values.get(table) for table in sorted(tables)]), point)
        return None if twin.scenario.folder() == point.scenario.folder() else twin


def run_sweep(plan: SweepPlan, *, log: LogFunction = lambda line: None) -> SweepResults:
    """Run every setting, and write ``sweep.json`` and the page ``report.html``.

    Each is an ordinary run, and one that is finished, by whomever, is not run again.

    Args:
        plan: what to run.
        log: is given lines for the user.

    Raises:
        FedkdError: no setting could be run.
    """
    settings = plan.settings
    if settings.space:
        require_optuna()
    with lock_run_directory(plan.folder):
        changed = plan.write_manifest()
        log(f"sweep    {plan.size}")
        if changed:
            log(f"         other runs than last time, for {format_truncated(changed)} changed")
        done = sum(all(folder.done for folder in point.folders) for point in plan.trials)
        if done and not settings.space:
            log(f"         {done} of {len(plan.trials)} settings were finished before")
        total = None if settings.space else len(plan.trials)
        with (
            worker_pool(
                min(plan.scenario.run.num_workers, total or settings.parallel_trials),
                plan.scenario.plugins,
            ),
            Progress("Sweep", total) as progress,
        ):
            runner = SweepRunner(plan, progress)
            measured = (
                runner.search()
                if settings.space
                else list(map(EvaluatedTrial, plan.trials, runner.run(plan.trials)))
            )
        results = SweepResults(
            scenario=plan.scenario.name,
            folder=plan.folder,
            keys=tuple(settings.axes),
            seeds=plan.scenario.seeds,
            metrics=plan.metrics,
            method=settings.method_index,
            trials=tuple(measured),
        )
        if not results.ranking:
            faults = [point.result.error for point in measured if point.result.error]
            if faults:
                raise DataError(f"No setting could be run. {faults[0]}")
            relation = "be measured in some run"
            raise DataError(expected("sweep.objective", results.objective, relation, "another one"))
        write_json(plan.folder / "sweep.json", results.to_dict())
        write_sweep_page(results, plan.source)
    return results
