"""The opening of a report: one sentence, and charts that support it."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from fedkd.app.report.charts.html import Scale
from fedkd.app.report.federated_scores import federated_headline
from fedkd.app.report.parts import render_template
from fedkd.app.report.site_summary import SiteRow, SiteSummary
from fedkd.app.report.sites_text import SITE_SPECS, describe_folds, format_gain
from fedkd.app.report.summary import CENTRALIZED_BASELINE, LOCAL_BASELINE, Summary, SummaryRow
from fedkd.app.report.summary_text import (
    compared_rows,
    comparison_headline,
    headline,
    local_baseline,
    overview_metrics,
)
from fedkd.data.server_config import GENERATOR_BASELINE, SERVER_MODEL
from fedkd.metrics.intervals import Interval
from fedkd.metrics.site_scores import OWN, STUDENT
from fedkd.results.formatting import ONLY_STUDENT, format_interval, format_model, format_number
from fedkd.results.seed_result import SeedResult, kept_round

MAX_ROUND_LABELS = 7


@dataclass(frozen=True)
class Estimate:
    """A row of a forest plot. ``text`` is its value, says why it has none, or is empty."""

    name: str
    interval: Interval | None
    text: str
    css_class: str = ""


@dataclass(frozen=True)
class ForestPlot:
    """Estimates with their intervals on one axis, which includes zero if they are differences."""

    title: str
    rows: Sequence[Estimate]
    caption: str
    has_zero: bool = False

    @property
    def scale(self) -> Scale:
        """The horizontal axis."""
        values = [0.0] if self.has_zero else []
        for row in self.rows:
            if row.interval:
                values.extend(row.interval.bounds or [row.interval.mean])
        return Scale.covering(values, max_ticks=3)


@dataclass(frozen=True)
class LearningCurve:
    """A test metric by round number, for the final student, and for pooled training if known.

    Validation discarded the rounds after ``last_kept``.
    """

    title: str
    last_kept: int
    rounds: dict[int, float]
    final: float
    pooled: float | None
    caption: str

    @property
    def scale(self) -> Scale:
        """The vertical axis."""
        pooled = [] if self.pooled is None else [self.pooled]
        return Scale.covering([*self.rounds.values(), self.final, *pooled], max_ticks=5)

    @property
    def labeled_rounds(self) -> list[int]:
        """The rounds whose numbers fit below the chart."""
        step = math.ceil(len(self.rounds) / MAX_ROUND_LABELS)
        return list(self.rounds)[::step]


def opening_html(results: Sequence[SeedResult], summary: Summary) -> str:
    """Render the main result of a classification run as an HTML fragment.

    If the run compares methods or algorithms, the sentence and the chart are about all of them.
    """
    metric = next(iter(overview_metrics(summary)))
    rows = [row for row in compared_rows(results, summary) if row.metrics[metric].interval]
    is_bound = bool(summary.upper_bound) and not results[0].num_held_out
    is_comparison = sum(not row.is_control for row in rows) > 1 and not is_bound
    sites = summary.sites and (summary.sites.all_classes or summary.sites)
    sentence, *caveats = (
        *federated_headline(results),
        *(comparison_headline(summary, rows) if is_comparison else headline(summary)),
        *filter(None, [results[0].unfair_samples]),
        *describe_folds(results),
    )
    plots: list[ForestPlot] = []
    curve = None
    if is_comparison:
        plots += filter(None, [_model_scores(results, summary, rows)])
        if sites and sites.mean.gains:
            plot = site_gains(sites)
            plots.append(replace(plot, title=f"{plot.title} with {summary.students[0].name}"))
    elif not (results[0].num_held_out or is_bound):
        curve = learning_curve(results, summary)
        if sites and sites.mean.gains:
            plots.append(site_gains(sites))
        if not (plots and curve):
            plots += filter(None, [_model_scores(results, summary, summary.students[:1])])
    return render_template(
        "opening.html",
        sentence=sentence,
        caveats=caveats,
        plots=plots,
        curve=curve,
        student_name=ONLY_STUDENT,
        pooled_name=format_model(CENTRALIZED_BASELINE),
    )


def site_gains(sites: SiteSummary) -> ForestPlot:
    """Plot the gain of the shared student over each site's own model, and their mean."""
    metric = sites.metric

    def estimate(row: SiteRow) -> Estimate:
        text = row.limitation or format_gain(row, STUDENT, metric)
        css_class = row.verdict(STUDENT, metric).replace(" ", "-")
        return Estimate(row.name, row.gain(STUDENT, metric), text, css_class)

    mean = estimate(sites.mean)
    mean = replace(mean, name="Average", css_class=f"{mean.css_class} main")
    spec = SITE_SPECS[metric]
    change = "Rise in accuracy" if spec.higher_is_better else f"Drop in error ({spec.noun})"
    caption = (
        f"{change} when a site replaces its own model with the shared student. "
        "Further right is better. A 95% interval that crosses zero may be chance."
    )
    title = "Each site’s gain on all classes" if sites.shares_samples else "Each site’s gain"
    return ForestPlot(title, [*map(estimate, sites.rows), mean], caption, True)


def learning_curve(results: Sequence[SeedResult], summary: Summary) -> LearningCurve | None:
    """Average the first student's main metric over seeds; None unless several rounds have it."""
    student = summary.students[0]
    metric = next(iter(overview_metrics(summary)))
    histories = [
        [record["students"].get(student.name, {}).get(metric) for record in result.rounds]
        for result in results
    ]
    final = student.metrics[metric].interval
    length = max(map(len, histories))
    if final is None or length < 2 or any(not h or None in h for h in histories):
        return None
    first = results[0].first_round
    kept = [kept_round(r.rounds) if r.has_anchored_rounds else len(r.rounds) - 1 for r in results]
    rounds = {}
    for index in range(length):
        ends = kept if index <= max(kept) else [len(history) - 1 for history in histories]
        scores = (history[min(index, end)] for history, end in zip(histories, ends, strict=True))
        rounds[first + index] = fmean(scores)
    notes = [_describe_metric(summary, metric)]
    if final.bootstrap_error:
        notes.append(f"The test set’s margin of error is ±{format_number(final.bootstrap_error)}.")
    if len(results) > 1:
        notes.append(f"Mean of {len(results)} seeds; one that stops early keeps its last score.")
    pooled = summary.row(CENTRALIZED_BASELINE)
    return LearningCurve(
        title="Quality after each round",
        last_kept=first + max(kept),
        rounds=rounds,
        final=final.mean,
        pooled=pooled.mean(metric) if pooled else None,
        caption=" ".join((*notes, *_describe_pooled(summary))),
    )


def _model_scores(
    results: Sequence[SeedResult], summary: Summary, students: Sequence[SummaryRow]
) -> ForestPlot | None:
    """Plot the students' main metric between those of the baselines; None for a single model."""
    metric = next(iter(overview_metrics(summary)))
    is_comparison = len(students) > 1
    has_dp = any(math.isfinite(student.epsilon) for student in students)
    models = (
        # On other sites' samples, a site's model only shows its gain if their classes differ.
        None if summary.sites else local_baseline(summary),
        *map(summary.row, (SERVER_MODEL, GENERATOR_BASELINE)),
        *students,
        *map(summary.row, ("dp-fedavg", "fedavg", "fedprox", CENTRALIZED_BASELINE)),
    )
    has_seeds = len(results) > 1
    rows = []
    every = summary.sites and summary.sites.all_classes
    if every and (alone := every.mean.score(OWN, metric)):
        text = format_number(alone.mean) if is_comparison else ""
        rows.append(Estimate(format_model(LOCAL_BASELINE), replace(alone, half_width=None), text))
    for model in filter(None, models):
        if score := model.metrics[metric].interval:
            is_student = model in students and not model.is_control
            name = ONLY_STUDENT if is_student and not is_comparison else model.display_name
            if has_dp and math.isinf(model.epsilon):
                name += ", no DP"
            score = replace(score, half_width=score.std if has_seeds else score.bootstrap_error)
            # For one student, the headline and the first table already have these figures.
            text = format_interval(score, summary.titles[metric].decimals) if is_comparison else ""
            rows.append(Estimate(name, score, text, "federated main" if is_student else ""))
    if len(rows) < 2:
        return None
    lines = "standard deviations over seeds" if has_seeds else "95% intervals"
    notes = [_describe_metric(summary, metric)]
    if any(row.interval and row.interval.half_width for row in rows):
        notes.append(f"Lines are {lines}.")
    # Otherwise, the caption of the learning curve says this.
    if is_comparison or learning_curve(results, summary) is None:
        notes += _describe_pooled(summary)
    title = "How the methods compare" if is_comparison else "How the model compares"
    return ForestPlot(title, rows, " ".join(notes))


def _describe_metric(summary: Summary, metric: str) -> str:
    spec = summary.titles[metric]
    direction = {True: "; higher is better", False: "; lower is better", None: ""}
    samples = "samples, out-of-fold" if summary.num_folds else "test samples"
    if summary.primary_metric == "agreement":
        samples = "held-out samples"
    return f"{spec.title} on all {samples}{direction[spec.higher_is_better]}."


def _describe_pooled(summary: Summary) -> list[str]:
    """Say what pooled training is, and which model the validation data chose for it."""
    row = summary.row(CENTRALIZED_BASELINE)
    if row is None:
        return []
    text = f"The model “{row.display_name}” has all data in one place, without privacy."
    chose = "most often chose" if summary.num_folds else "chose"
    return [f"{text} Validation {chose} the {row.note} for it." if row.note else text]
