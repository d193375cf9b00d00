"""The headline sentences and the overview table of a run's report."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from statistics import fmean

import numpy as np

from fedkd.app.report.metrics import aggregate_seeds, compare_to_baseline
from fedkd.app.report.sites_text import site_headline
from fedkd.app.report.summary import (
    AGREEMENT_CAVEAT,
    CENTRALIZED_BASELINE,
    CLIENT_MODELS,
    LOCAL_BASELINE,
    MEAN_BASELINE,
    SHARED_BASELINES,
    SITE_EFFECT_BASELINE,
    Summary,
    SummaryRow,
)
from fedkd.errors import Notice
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.results.formatting import (
    DASH,
    format_bytes,
    format_epsilon,
    format_interval,
    format_number,
    join_words,
)
from fedkd.results.seed_result import (
    CLIENTS_PREFIX,
    MAJORITY_BASELINE,
    SeedResult,
)

_MAX_NAMES = 10
_MAX_COMPARED = 2  # further methods in the headline
_MEAN_TEACHER = "single-teacher"
_REFERENCES = (*SHARED_BASELINES, SITE_EFFECT_BASELINE, MEAN_BASELINE)


def headline(summary: Summary) -> tuple[str, ...]:
    """State the main result in one plain sentence, followed by any caveat that qualifies it.

    It is about the first student, which was chosen before any test result was known.
    """
    student = summary.students[0]
    if summary.table_metrics:
        return (_requested_sentence(summary, student),)
    if summary.primary_metric == "agreement":
        return _agreement_sentences(summary, student)
    sites = summary.sites
    if sites and sites.mean.gains:
        return site_headline(sites)
    return (_score_sentence(summary, student), *(site_headline(sites) if sites else ()))


def _kind_of_score(summary: Summary) -> str:
    return "an out-of-fold" if summary.num_folds else "a test"


def _score_sentence(summary: Summary, student: SummaryRow) -> str:
    """Compare the student's main metric with local and pooled training, where they are known."""
    metric = next(iter(overview_metrics(summary)))
    spec = summary.titles[metric]
    # A local model's score on the other sites' samples would inflate the gain.
    local = None if summary.sites else local_baseline(summary)
    references = {
        "the average client’s model": local,
        "pooled training": summary.row(CENTRALIZED_BASELINE),
    }
    is_private = math.isfinite(student.epsilon)
    others = []
    for name, row in references.items():
        score = row.mean(metric) if row else None
        if row and score is not None:
            suffix = " without privacy" if is_private and math.isinf(row.epsilon) else ""
            others.append(f"{format_number(score, spec.decimals)} for {name}{suffix}")
    value = format_interval(student.metrics[metric].interval, spec.decimals)
    has_rivals = any(row.name.startswith(CLIENTS_PREFIX) for row in summary.baselines)
    subject = f"The {student.name} student" if has_rivals else "The federated model"
    text = f"{subject} has {_kind_of_score(summary)} {spec.noun} of {value}"
    if is_private:
        text += f" at ε = {format_epsilon(student.epsilon)}"
    if others:
        text += f", against {join_words(others)}"
    change = compare_to_baseline(student.metrics[metric], local.metrics[metric]) if local else None
    return Notice(f"{text}.", code="student_score", change=change.interval.mean if change else None)


def _requested_sentence(summary: Summary, student: SummaryRow) -> str:
    """State the scenario's own main metric, beside the other methods and the student's control."""
    metric = summary.titles[summary.primary_metric]

    def score(row: SummaryRow) -> str:
        return format_interval(row.metrics[summary.primary_metric].interval, metric.decimals)

    kind = _kind_of_score(summary)
    text = f"The {student.name} student has {kind} {metric.noun} of {score(student)}"
    others = [f"{score(row)} for {row.name}" for row in summary.students[1:][:_MAX_COMPARED]]
    if control := summary.row(CONTROL_PREFIX + student.name):
        others.append(f"{score(control)} for an equally confident cross-entropy student")
    if others:
        text += f", against {join_words(others)}"
    return Notice(f"{text}.", code="requested_metric", metric=summary.primary_metric)


def local_baseline(summary: Summary) -> SummaryRow | None:
    """Return the local-only baseline, or else the mean score of the teachers, if known.

    They differ if the teachers add noise or learn from each other.
    Simulated adversaries are left out, since their poisoned predictions would inflate the gain.
    """
    row = summary.row(LOCAL_BASELINE)
    teachers = [teacher for teacher in summary.teachers if teacher.name not in summary.adversaries]
    if row or not teachers:
        return row
    metrics = {}
    for name in summary.titles:
        seeds = zip(*(teacher.metrics[name].values for teacher in teachers), strict=True)
        known = ([value for value in values if value is not None] for values in seeds)
        metrics[name] = aggregate_seeds([fmean(values) if values else None for values in known])
    epsilon = max(teacher.epsilon for teacher in teachers)
    return SummaryRow(_MEAN_TEACHER, False, metrics, {}, {}, epsilon)


def _agreement_sentences(summary: Summary, student: SummaryRow) -> tuple[str, ...]:
    majority = summary.row(MAJORITY_BASELINE)
    assert majority is not None
    value = format_interval(student.metrics["agreement"].interval, with_bootstrap=True)
    chance = format_interval(majority.metrics["agreement"].interval)
    reference = summary.stand_in or "the teachers"
    return (
        f"The federated model’s agreement with {reference} is {value} on held-out samples.",
        f"Always predicting the most frequent class gives {chance}.",
        Notice(AGREEMENT_CAVEAT, code="no_test_set"),
    )


def describe_outliers(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Return a warning that names the clients flagged as outliers in any seed, if there are any."""
    flagged: dict[str, list[float]] = {}
    for result in results:
        for name, client in result.clients.items():
            if client.get("outlier"):
                flagged.setdefault(name, []).append(client.get("influence", 0.0))
    if not flagged:
        return ()
    names = []
    for name, influences in flagged.items():
        notes = []
        if len(influences) < len(results):
            notes.append(f"in {len(influences)} of {len(results)} seeds")
        if any(influences):
            notes.append(f"influence on the mean prediction {format_number(fmean(influences))}")
        names.append(f"{name} ({'; '.join(notes)})" if notes else name)
    if len(names) > _MAX_NAMES:
        names = [*names[:_MAX_NAMES], f"{len(names) - _MAX_NAMES} more"]
    text = (
        f"The predictions of {join_words(names)} disagree with those of the other clients. "
        "The usual causes are few samples or events, other classes, or another population, unit "
        "or coding. If none applies, check these clients for a fault or for poisoned data."
    )
    return (Notice(text, code="outlier_clients", clients=list(flagged)),)


def baseline_histories(results: Sequence[SeedResult], name: str) -> list[list[dict[str, float]]]:
    """Return a baseline's per-round accuracy and traffic, for each seed that recorded rounds."""
    histories = [result.baselines.get(name, {}).get("rounds") for result in results]
    return [history for history in histories if history]


def rounds_to_match(accuracies: Sequence[float], target: float) -> int:
    """Count a baseline's rounds until it reaches ``target``, or failing that its final accuracy.

    Example:
        >>> rounds_to_match([0.5, 0.7, 0.9, 0.9], 0.6)
        2
    """
    goal = target if max(accuracies) >= target else accuracies[-1]
    return next(count for count, accuracy in enumerate(accuracies, 1) if accuracy >= goal)


def _charged_histories(
    results: Sequence[SeedResult], summary: Summary, name: str
) -> list[list[dict[str, float]]]:
    """Cut each seed's history of a baseline at the round where it matches the first student."""
    if "accuracy" not in overview_metrics(summary):  # A history records no other metric.
        return baseline_histories(results, name)
    charged = []
    for result in results:
        if history := result.baselines.get(name, {}).get("rounds"):
            target = result.methods[summary.students[0].name]["accuracy"]
            count = rounds_to_match([entry["accuracy"] for entry in history], target)
            charged.append(history[:count])
    return charged


def describe_charged_rounds(results: Sequence[SeedResult], summary: Summary) -> Iterator[Notice]:
    """Explain each of the :func:`overview_rows` whose scores took more rounds than it shows."""
    for name in _REFERENCES:
        histories = baseline_histories(results, name)
        charged = _charged_histories(results, summary, name)
        if charged != histories:
            accuracy = format_number(fmean(history[-1]["accuracy"] for history in charged))
            num_rounds = fmean(map(len, histories))
            text = (
                f"{name} is charged only until it reaches an accuracy of {accuracy}. "
                f"Its scores are those after {num_rounds:.0f} rounds."
            )
            yield Notice(text, code="charged_rounds", baseline=name, num_rounds=num_rounds)


def overview_header(summary: Summary) -> tuple[str, ...]:
    """Return the column titles for :func:`overview_rows`."""
    return ("", *overview_metrics(summary).values(), "rounds", "upload", "download", "ε")


def overview_metrics(summary: Summary) -> dict[str, str]:
    """Return the column titles of a run's main metrics, by name."""
    if summary.table_metrics or summary.has_topics or summary.primary_metric == "agreement":
        specs = {name: summary.titles[name] for name in summary.table_metrics or summary.titles}
        return {name: spec.short_name or spec.title for name, spec in specs.items()}
    if summary.primary_metric == "mae":
        return {"mae": "MAE", "rmse": "RMSE"}
    if summary.sites and "auroc" in summary.titles:
        return {"auroc": "AUROC", "brier": "Brier"}
    return {"accuracy": "accuracy", "macro_f1": "macro-F1"}


def overview_rows(results: Sequence[SeedResult], summary: Summary) -> list[list[str]]:
    """Tabulate the scores and total traffic of the students and the main baselines."""
    # On other sites' samples, a site's teacher says nothing about what that site gains.
    local = summary.row(LOCAL_BASELINE) if summary.sites else local_baseline(summary)
    rows = []
    algorithms = {row.name: results[0].experiment(row.name).algorithm for row in summary.students}
    for row in filter(None, (local, *summary.students, *map(summary.row, _REFERENCES))):
        cost = None  # rounds, uploaded bytes and downloaded bytes
        if seeds := _charged_histories(results, summary, row.name):
            cost = np.mean([(len(h), h[-1]["up"], h[-1]["down"]) for h in seeds], axis=0)
        elif row.is_method:
            cost = np.mean([result.student_cost(row.name) for result in results], axis=0)
        elif row is local:
            cost = np.zeros(3)
        scores = (
            format_interval(row.metrics[name].interval, summary.titles[name].decimals)
            for name in overview_metrics(summary)
        )
        traffic = [DASH] * 3 if cost is None else [f"{cost[0]:g}", *map(format_bytes, cost[1:])]
        differs = len(set(algorithms.values())) > 1
        if row.is_method and differs and algorithms[row.name] != row.name:
            traffic[0] = f"{algorithms[row.name]} {traffic[0]}"
        rows.append([row.label, *scores, *traffic, format_epsilon(row.epsilon)])
    return rows


def describe_client_means(names: Iterable[str]) -> str:
    """Say which of a table's rows average the clients' models, or return "" if none does."""
    baselines = (LOCAL_BASELINE, CLIENT_MODELS, _MEAN_TEACHER)
    means = [name for name in names if name in baselines or name.startswith(CLIENTS_PREFIX)]
    if not means:
        return ""
    text = f"{join_words(means)}: mean over the clients’ models. Other rows score one model."
    return Notice(text, code="client_means", rows=means)
