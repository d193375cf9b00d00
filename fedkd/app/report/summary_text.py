"""The headline sentences and the overview table of a run's report."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean

from fedkd.app.report.algorithm_table import build_table
from fedkd.app.report.metrics import aggregate_seeds
from fedkd.app.report.summary import (
    AGREEMENT_CAVEAT,
    CENTRALIZED_BASELINE,
    LOCAL_BASELINE,
    Summary,
    SummaryRow,
)
from fedkd.app.report.verdict import NO_FAIR_SCORE, site_headline
from fedkd.errors import Notice
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.results.formatting import (
    format_epsilon,
    format_interval,
    join_words,
)
from fedkd.results.seed_result import (
    CLIENTS_PREFIX,
    MAJORITY_BASELINE,
    SeedResult,
)

_MAX_COMPARED = 3  # methods that a headline lists
_AVERAGING_BASELINES = ("dp-fedavg", "fedavg", "fedprox")
_MEAN_TEACHER = "single-teacher"


def headline(summary: Summary) -> tuple[str, ...]:
    """Return the run's verdict, for the terminal, the report and the model card.

    It is about the first student, which was chosen before any test result was known. The main
    sentence comes first.
    """
    sites = summary.sites
    if summary.primary_metric == "agreement":
        return _score_sentence(summary), Notice(AGREEMENT_CAVEAT, code="no_test_set")
    if summary.upper_bound:
        return NO_FAIR_SCORE, summary.upper_bound
    if sites is None:
        return (_score_sentence(summary),)
    opening = [_score_sentence(summary)] if summary.table_metrics else []
    return (*opening, *site_headline(sites))


def run_verdict(summary: Summary) -> tuple[str, ...]:
    """Return the :func:`headline`, unless a run has no test scores or only compares methods."""
    if summary.has_topics or not summary.students or summary.primary_metric == "agreement":
        return ()
    is_single = summary.students[0].is_only_student
    return headline(summary) if is_single or summary.sites or summary.upper_bound else ()


def _score_sentence(summary: Summary) -> str:
    """Compare the first student's main metric with that of each of the :func:`_rivals`."""
    student = summary.students[0]
    metric = next(iter(overview_metrics(summary)))
    spec = summary.titles[metric]
    is_private = math.isfinite(student.epsilon)
    others = []
    for name, row in _rivals(summary).items():
        if row and row.metrics[metric].interval:
            score = format_interval(row.metrics[metric].interval, spec.decimals)
            suffix = " without privacy" if is_private and math.isinf(row.epsilon) else ""
            others.append(f"{score} for {name}{suffix}")
    value = format_interval(student.metrics[metric].interval, spec.decimals)
    has_client_models = any(row.name.startswith(CLIENTS_PREFIX) for row in summary.baselines)
    is_comparison = summary.table_metrics or has_client_models
    subject = f"The {student.name} student" if is_comparison else "The student"
    kind = "a held-out" if "agreement" in summary.titles else "a test"
    text = f"{subject} has {'an out-of-fold' if summary.num_folds else kind} {spec.noun} of {value}"
    if metric != "accuracy" and spec.direction:
        text += f" {spec.direction}"
    if is_private:
        text += f" at {_describe_epsilon(summary, student)}"
    return f"{text}, against {join_words(others)}." if others else f"{text}."


def _describe_epsilon(summary: Summary, row: SummaryRow) -> str:
    return f"{'a nominal ' if summary.seeded_noise else ''}ε = {format_epsilon(row.epsilon)}"


def compared_rows(results: Sequence[SeedResult], summary: Summary) -> list[SummaryRow]:
    """Return a row for each method and algorithm, with the controls if the scenario lists metrics.

    An algorithm without a student is represented by the mean score of its clients' models.
    """
    rows = []
    for row in summary.methods_in_order if summary.table_metrics else summary.students:
        if any(stats.interval for stats in row.metrics.values()):
            rows.append(row)
    scored = {row.name for row in rows}
    others = (CLIENTS_PREFIX + name for name in results[0].row_names if name not in scored)
    return [*rows, *filter(None, map(summary.row, others))]


def comparison_headline(summary: Summary, rows: Sequence[SummaryRow]) -> tuple[str, ...]:
    """State the main metric of the compared ``rows``, best first, followed by the baselines'."""
    metric = next(iter(overview_metrics(summary)))
    spec = summary.titles[metric]
    has_dp = any(0 < row.epsilon < math.inf for row in rows)

    def describe(row: SummaryRow, name: str = "") -> str:
        text = f"{format_interval(row.metrics[metric].interval, spec.decimals)} for "
        text += name or row.label
        if has_dp and math.isinf(row.epsilon):
            return f"{text} without privacy"
        return f"{text} at {_describe_epsilon(summary, row)}" if has_dp else text

    ranked = sorted(
        (row for row in rows if not row.is_control),
        key=lambda row: row.mean(metric) or 0.0,
        reverse=bool(spec.higher_is_better),
    )
    kind = "Held-out" if "agreement" in summary.titles else "Test"
    subject = f"{'Out-of-fold' if summary.num_folds else kind} {spec.noun} {spec.direction}".strip()
    sentences = [f"{subject} is {join_words(map(describe, ranked))}."]
    if len(ranked) > _MAX_COMPARED:
        scores = f"from {describe(ranked[0])} to {describe(ranked[-1])}"
        sentences = [f"{subject} ranges over {len(ranked)} methods, {scores}."]
    control = summary.row(CONTROL_PREFIX + ranked[0].name) if summary.table_metrics else None
    rivals = {
        f"a cross-entropy student as confident as {ranked[0].name}": control,
        **{row.display_name: row for row in filter(None, map(summary.row, _AVERAGING_BASELINES))},
        **_rivals(summary),
    }
    others = [
        describe(row, name) for name, row in rivals.items() if row and row.metrics[metric].interval
    ]
    if others:
        sentences.append(f"It is {join_words(others)}.")
    if summary.primary_metric == "agreement":
        sentences.append(Notice(AGREEMENT_CAVEAT, code="no_test_set"))
    elif summary.sites:
        sentences += [f"Sites are compared with {summary.students[0].name}."]
        sentences += site_headline(summary.sites)
    return tuple(sentences)


def _rivals(summary: Summary) -> dict[str, SummaryRow | None]:
    """Return the models that the headline compares the student with, by their descriptions."""
    if summary.primary_metric == "agreement":
        return {"always predicting the most frequent class": summary.row(MAJORITY_BASELINE)}
    return {
        # A local model's score on the other sites' samples would inflate the gain.
        "a site alone": None if summary.sites else local_baseline(summary),
        "training on the pooled data": summary.row(CENTRALIZED_BASELINE),
    }


def local_baseline(summary: Summary) -> SummaryRow | None:
    """Return the local-only baseline, or else the mean score of the teachers, if known.

    They differ if the teachers add noise or learn from each other.
    Simulated adversaries are left out, since their poisoned predictions would inflate the gain.
    """
    row = summary.row(LOCAL_BASELINE)
    teachers = [
        teacher for teacher in summary.teachers if teacher.name not in summary.unfair_teachers
    ]
    if row or not teachers:
        return row
    metrics = {}
    for name in summary.titles:
        seeds = zip(*(teacher.metrics[name].values for teacher in teachers), strict=True)
        known = ([value for value in values if value is not None] for values in seeds)
        metrics[name] = aggregate_seeds([fmean(values) if values else None for values in known])
    epsilon = max(teacher.epsilon for teacher in teachers)
    return SummaryRow(_MEAN_TEACHER, False, metrics, {}, {}, epsilon)


def rounds_to_match(accuracies: Sequence[float], target: float) -> int:
    """Count a baseline's rounds until it reaches ``target``, or failing that its final accuracy.

    Example:
        >>> rounds_to_match([0.5, 0.7, 0.9, 0.9], 0.6)
        2
    """
    goal = target if max(accuracies) >= target else accuracies[-1]
    return next(count for count, accuracy in enumerate(accuracies, 1) if accuracy >= goal)


def overview_metrics(summary: Summary) -> dict[str, str]:
    """Return the column titles of a run's main metrics, by name."""
    if summary.table_metrics or summary.has_topics or summary.primary_metric == "agreement":
        # C_V is a second measure of a topic's coherence, beside NPMI.
        names = summary.table_metrics or [name for name in summary.titles if name != "c_v"]
        return {n: summary.titles[n].short_name or summary.titles[n].title for n in names}
    if summary.primary_metric == "mae":
        return {"mae": "MAE", "rmse": "RMSE"}
    if summary.sites and "auroc" in summary.titles:
        return {"auroc": "AUROC", "brier": "Brier"}
    return {"accuracy": "accuracy", "macro_f1": "macro-F1"}


def with_directions(summary: Summary, columns: Mapping[str, str]) -> dict[str, str]:
    """Add an arrow to the heading of each metric, if lower is better for any of them."""
    if all(summary.titles[name].higher_is_better for name in columns):
        return dict(columns)
    return {
        name: f"{title} {summary.titles[name].arrow}".strip() for name, title in columns.items()
    }


def overview_table(
    results: Sequence[SeedResult], summary: Summary
) -> tuple[list[str], list[list[str]]]:
    """Return a header, and the main scores and the traffic of each row of ``result.table``."""
    metrics = overview_metrics(summary)
    costs = {row.name: row.cells() for row in build_table(results)}
    lines = []
    for row in filter(None, map(summary.row, costs)):
        if not (row.is_method or any(row.metrics[name].interval for name in metrics)):
            continue
        *_, rounds, _client_steps, _server_steps, upload, download, epsilon = costs[row.name]
        if row.is_method and results[0].is_one_of_several:
            rounds = f"{results[0].experiment(row.name).algorithm} {rounds}"
        scores = (
            format_interval(row.metrics[name].interval, summary.titles[name].decimals)
            for name in metrics
        )
        lines.append([row.label, *scores, rounds, upload, download, epsilon])
    return [
        "",
        *with_directions(summary, metrics).values(),
        "rounds",
        "upload",
        "download",
        "ε",
    ], lines
