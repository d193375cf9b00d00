"""Runs a sweep: every setting that is not finished, side by side, and then its page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from fedkd.data.rows import list_some
from fedkd.engines.workers import open_workers
from fedkd.errors import DataError, expected
from fedkd.files import write_json
from fedkd.progress import Note, Progress
from fedkd.run_folder import working_alone
from fedkd.sweep.measuring import Job, PointResult, run_jobs
from fedkd.sweep.page import write_sweep_page
from fedkd.sweep.plan import SweepPlan
from fedkd.sweep.points import PointValues, SweepPoint
from fedkd.sweep.results import MeasuredPoint, SweepResults
from fedkd.sweep.search import Search, mean_score, require_optuna

# What reference students follow from; those of topic models, also from how they are taught.
DEALT = {"data", "labels", "parties", "student", "server", "topics"}
TAUGHT = {"teacher", "method", "targets", "privacy"}


@dataclass
class SweepRunner:
    """Runs and measures the settings of a plan.

    Attributes:
        plan: what is run.
        progress: one line for all runs.
    """

    plan: SweepPlan
    progress: Progress
    _twins: dict[str, SweepPoint] = field(default_factory=dict)

    def run(self, points: Sequence[SweepPoint]) -> list[PointResult]:
        """Return what each of these settings came to; those that are the same are run once."""
        different = list({point.scenario.folder(): point for point in points}.values())
        names = tuple(self.plan.measures)
        jobs = [Job(point, names, self._twin(point)) for point in different]
        outcomes = {
            job.point.scenario.folder(): outcome for job, outcome in run_jobs(jobs, self.progress)
        }
        return [outcomes[point.scenario.folder()] for point in points]

    def search(self) -> list[MeasuredPoint]:
        """Let the search draw settings, and return them in its order."""
        plan, measured = self.plan, dict[int, MeasuredPoint]()
        seeds, (objective, *_) = plan.scenario.seeds, plan.measures

        def evaluate(drawn: Mapping[int, PointValues], count: int) -> dict[int, float | None]:
            points = {
                number: plan.source.point(values).with_seeds(seeds[:count])
                for number, values in drawn.items()
            }
            for (number, point), outcome in zip(
                points.items(), self.run(list(points.values())), strict=True
            ):
                measured[number] = MeasuredPoint(point, outcome)
            scores = {
                number: [
                    measured[number].outcome.score(seed, plan.settings.method, objective)
                    for seed in seeds[:count]
                ]
                for number in drawn
            }
            return {number: mean_score(values) for number, values in scores.items()}

        maximise = plan.measures[objective].higher_is_better is not False
        Search(plan.settings, len(seeds), seeds[0], maximise, plan.folder).run(evaluate)
        return [measured[number] for number in sorted(measured)]

    def _twin(self, point: SweepPoint) -> SweepPoint | None:
        """Return the first setting with the same reference students; None where this is it."""
        tables = DEALT | TAUGHT if point.scenario.topics else DEALT
        values = point.scenario.resolved_config()
        twin = self._twins.setdefault(repr([values.get(table) for table in sorted(tables)]), point)
        return None if twin.scenario.folder() == point.scenario.folder() else twin


def run_sweep(plan: SweepPlan, *, note: Note = lambda line: None) -> SweepResults:
    """Run every setting, and write ``sweep.json`` and the page ``report.html``.

    Each is an ordinary run, and one that is finished, by whomever, is not run again.

    Args:
        plan: what to run.
        note: is given lines for the user.

    Raises:
        FedkdError: no setting could be run.
    """
    settings = plan.settings
    if settings.space:
        require_optuna()
    with working_alone(plan.folder):
        changed = plan.begin()
        note(f"sweep    {plan.size}")
        if changed:
            note(f"         other runs than last time, for {list_some(changed)} changed")
        done = sum(all(folder.done for folder in point.folders) for point in plan.points)
        if done and not settings.space:
            note(f"         {done} of {len(plan.points)} settings were finished before")
        total = None if settings.space else len(plan.points)
        with (
            open_workers(
                min(plan.scenario.run.workers, total or settings.batch), plan.scenario.plugins
            ),
            Progress("Sweep", total) as progress,
        ):
            runner = SweepRunner(plan, progress)
            measured = (
                runner.search()
                if settings.space
                else list(map(MeasuredPoint, plan.points, runner.run(plan.points)))
            )
        results = SweepResults(
            scenario=plan.scenario.name,
            folder=plan.folder,
            keys=tuple(settings.axes),
            seeds=plan.scenario.seeds,
            measures=plan.measures,
            method=settings.method,
            points=tuple(measured),
        )
        if not results.ranking:
            faults = [point.outcome.fault for point in measured if point.outcome.fault]
            if faults:
                raise DataError(f"No setting could be run. {faults[0]}")
            relation = "be measured in some run"
            raise DataError(expected("sweep.objective", results.objective, relation, "another one"))
        write_json(plan.folder / "sweep.json", results.as_json())
        write_sweep_page(results, plan.source)
    return results
