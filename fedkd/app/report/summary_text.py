"""The headline sentences and the terminal table of a classification run."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import numpy as np

from fedkd.app.report.formatting import (
    DASH,
    format_bytes,
    format_epsilon,
    format_interval,
    format_number,
    join_words,
)
from fedkd.app.report.metrics import aggregate_seeds, compare_to_baseline, max_bootstrap_error
from fedkd.app.report.results import SeedResult, kept_round, load_results
from fedkd.app.report.sections.client_evaluation import federated_headline
from fedkd.app.report.sections.leakage import describe_leakage
from fedkd.app.report.sites_text import describe_calibration, print_sites, site_headline
from fedkd.app.report.summary import (
    AGREEMENT_CAVEAT,
    MAJORITY_BASELINE,
    MAX_TEACHERS,
    MEAN_BASELINE,
    STATISTICS_CLASSIFIER,
    Summary,
    SummaryRow,
    summarize,
)
from fedkd.app.report.terminal.table import print_notes, print_table
from fedkd.data.server_config import GENERATOR_BASELINE, SERVER_MODEL
from fedkd.errors import Notice
from fedkd.metrics.sharpness import CONTROL_PREFIX

_MAX_NAMES = 10
ECE_WARNING_THRESHOLD = 0.1
_BINARY_METRICS = ("auroc", "brier", "predicted_observed", "calibration_slope")
_REFERENCES = (
    GENERATOR_BASELINE,
    SERVER_MODEL,
    "dp-fedavg",
    "fedavg",
    "fedprox",
    "centralized",
    "centralized-linear",
    MEAN_BASELINE,
)


def headline(summary: Summary) -> tuple[str, ...]:
    """Describe the first student, which was chosen before any test result was known."""
    student = summary.students[0]
    if summary.table_metrics:
        return (_requested_sentence(summary, student),)
    if summary.primary_metric == "agreement":
        return _agreement_sentences(summary, student)
    if summary.sites:  # A local model's score on the other sites' samples would inflate the gain.
        pooled = _pooled_sentence(summary, student)
        return (*site_headline(summary.sites), *describe_calibration(summary.sites), pooled)
    if summary.primary_metric == "mae":
        return _regression_sentences(summary, student)
    accuracy = student.metrics["accuracy"]
    seeds = "on one seed" if len(summary.seeds) == 1 else f"over {len(summary.seeds)} seeds"
    value = format_interval(accuracy.interval)
    text = f"The {student.name} student has a test accuracy of {value} {seeds}"
    gain = None
    local = local_baseline(summary)
    difference = compare_to_baseline(accuracy, local.metrics["accuracy"]) if local else None
    if local and difference:
        gain = difference.interval.mean
        size = format_interval(replace(difference.interval, mean=abs(gain)))
        text += f", {size} {'below' if gain < 0 else 'above'} the {local.name} baseline"
    others = [
        f"{_name_beside(row, student)} reaches {format_interval(row.metrics['accuracy'].interval)}"
        for row in filter(None, map(summary.row, _REFERENCES))
    ]
    context = [f"For comparison, {join_words(others)}."] if others else []
    return (Notice(f"{text}.", code="student_accuracy", gain=gain), *context, *_risks(summary))


def _requested_sentence(summary: Summary, student: SummaryRow) -> str:
    """State the scenario's own main metric, beside the student's entropy-matched control."""
    metric = summary.titles[summary.primary_metric]

    def score(row: SummaryRow) -> str:
        return format_interval(row.metrics[summary.primary_metric].interval, metric.decimals)

    text = f"The {student.name} student has a test {metric.noun} of {score(student)}"
    if control := summary.row(CONTROL_PREFIX + student.name):
        text += f", against {score(control)} for an equally confident cross-entropy student"
    return Notice(f"{text}.", code="requested_metric", metric=summary.primary_metric)


def _name_beside(row: SummaryRow, student: SummaryRow) -> str:
    """Name a baseline, and mark it if it lacks the student's privacy guarantee."""
    lacks_dp = math.isinf(row.epsilon) and math.isfinite(student.epsilon)
    return f"{row.name} without DP" if lacks_dp else row.name


def _pooled_sentence(summary: Summary, student: SummaryRow) -> str:
    names = [name for name in _BINARY_METRICS if name in summary.titles]
    if summary.primary_metric == "mae":
        names = ["mae", "rmse"]
    elif "auroc" not in names:
        names = ["accuracy"]
    values = [
        f"{summary.titles[name].noun} {format_number(mean, summary.titles[name].decimals)}"
        for name in names
        if (mean := student.mean(name)) is not None
    ]
    text = f"Over all test samples, the {student.name} student has {join_words(values)}."
    return Notice(text, code="pooled_scores")


def _risks(summary: Summary) -> tuple[str, ...]:
    """For two classes, state how well the first student ranks and how right its risks are."""
    student = summary.students[0]
    return (_pooled_sentence(summary, student),) if "auroc" in summary.titles else ()


def local_baseline(summary: Summary) -> SummaryRow | None:
    """Return the local-only baseline, or else the mean score of the teachers, if known.

    They differ if the teachers have other architectures, add noise or learn from each other.
    Simulated adversaries are left out, since their poisoned predictions would inflate the gain.
    """
    row = summary.row("local-only")
    teachers = [teacher for teacher in summary.teachers if teacher.name not in summary.adversaries]
    if row or not teachers:
        return row
    metrics = {}
    for name in summary.titles:
        seeds = zip(*(teacher.metrics[name].values for teacher in teachers), strict=True)
        known = ([value for value in values if value is not None] for values in seeds)
        metrics[name] = aggregate_seeds([fmean(values) if values else None for values in known])
    epsilon = max(teacher.epsilon for teacher in teachers)
    return SummaryRow("single-teacher", False, metrics, {}, {}, epsilon)


def _regression_sentences(summary: Summary, student: SummaryRow) -> tuple[str, ...]:
    mae, rmse = (format_interval(student.metrics[name].interval) for name in ("mae", "rmse"))
    text = (
        f"The {student.name} student’s expected value has a test MAE of {mae} and an RMSE of "
        f"{rmse} against the unbinned target."
    )
    rows = filter(None, (local_baseline(summary), *map(summary.row, _REFERENCES)))
    others = [
        f"{_name_beside(row, student)} has {format_interval(row.metrics['mae'].interval)}"
        for row in rows
    ]
    context = [f"For comparison, {join_words(others)} (MAE)."] if others else []
    return (Notice(text, code="student_error"), *context)


def _agreement_sentences(summary: Summary, student: SummaryRow) -> tuple[str, ...]:
    majority = summary.row(MAJORITY_BASELINE)
    assert majority is not None
    value = format_interval(student.metrics["agreement"].interval, with_bootstrap=True)
    chance = format_interval(majority.metrics["agreement"].interval)
    reference = "the teachers" if summary.has_teachers else STATISTICS_CLASSIFIER
    return (
        f"The {student.name} student’s agreement with {reference} is {value} on held-out samples.",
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


def describe_kept_rounds(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Say in a sentence which round each seed kept. Empty without anchored rounds."""
    runs = [r.rounds for r in results if r.has_anchored_rounds and not r.has_private_rounds]
    if not runs:
        return ()
    kept = ", ".join(f"{kept_round(records)} of {records[-1]['round']}" for records in runs)
    by_seed = ", by seed" if len(runs) > 1 else ""
    return (f"The clients’ held-out loss selected round {kept}{by_seed}.",)


def baseline_histories(results: Sequence[SeedResult], name: str) -> list[list[dict[str, float]]]:
    """Return a baseline's per-round accuracy and traffic, for each seed that recorded rounds."""
    histories = [result.baselines.get(name, {}).get("rounds") for result in results]
    return [history for history in histories if history]


def overview_header(summary: Summary) -> tuple[str, ...]:
    """Return the column titles for :func:`overview_rows`."""
    return ("", *overview_metrics(summary).values(), "rounds", "upload", "download", "ε")


def overview_metrics(summary: Summary) -> dict[str, str]:
    """Return the column titles of a run's main metrics, by name."""
    if summary.table_metrics:
        return {n: summary.titles[n].short_name or n for n in summary.table_metrics}
    if summary.primary_metric == "mae":
        return {"mae": "MAE", "rmse": "RMSE"}
    if summary.sites and "auroc" in summary.titles:
        return {"auroc": "AUROC", "brier": "Brier"}
    return {"accuracy": "accuracy", "macro_f1": "macro-F1"}


def overview_rows(results: Sequence[SeedResult], summary: Summary) -> list[list[str]]:
    """Tabulate the scores and total traffic of the students and the main baselines."""
    # On other sites' samples, a site's teacher says nothing about what that site gains.
    local = summary.row("local-only") if summary.sites else local_baseline(summary)
    rows = []
    shared = np.mean([(r.num_rounds, *r.training_bytes) for r in results], axis=0)
    for row in filter(None, (local, *summary.students, *map(summary.row, _REFERENCES))):
        cost = None  # rounds, uploaded bytes and downloaded bytes
        if seeds := baseline_histories(results, row.name):
            cost = np.mean([(len(h), h[-1]["up"], h[-1]["down"]) for h in seeds], axis=0)
        elif row.is_method:
            cost = shared
        elif row is local:
            cost = np.zeros(3)
        scores = (
            format_interval(row.metrics[name].interval, summary.titles[name].decimals)
            for name in overview_metrics(summary)
        )
        traffic = [DASH] * 3 if cost is None else [f"{cost[0]:g}", *map(format_bytes, cost[1:])]
        rows.append([row.name, *scores, *traffic, format_epsilon(row.epsilon)])
    return rows


def print_results(config_folder: Path) -> None:
    """Print a classification run's main results, its privacy guarantee and any warnings."""
    results = load_results(config_folder)
    summary = summarize(results)
    notes = [*federated_headline(results), *headline(summary)]
    if results[0].num_held_out:
        print_metrics(summary)
    elif summary.table_metrics:
        _print_requested(summary)
        notes += _caveats(summary)
    elif summary.sites:
        print_sites(summary.sites)
        print_table(("all sites", *overview_header(summary)[1:]), overview_rows(results, summary))
        notes = [notes[-1], *_caveats(summary)]
    else:
        print_table(overview_header(summary), overview_rows(results, summary))
        notes = [notes[0], *_caveats(summary), *_risks(summary)]  # The table has the baselines.
    notes += describe_kept_rounds(results)
    print_notes("", *notes, *describe_leakage(results), *describe_outliers(results))


def print_metrics(summary: Summary) -> None:
    """Print every metric of every model, with 95% confidence intervals over seeds."""
    rows = (*summary.methods_in_order, *summary.select_baselines(MAX_TEACHERS))
    shown = [(n, m) for n, m in summary.titles.items() if any(r.metrics[n].interval for r in rows)]
    lines = []
    for row in rows:
        scores = (format_interval(row.metrics[n].interval, m.decimals) for n, m in shown)
        lines.append([row.name, *scores, format_epsilon(row.epsilon)])
    print_table(["", *(metric.short_name or metric.title for _, metric in shown), "ε"], lines)


def _print_requested(summary: Summary) -> None:
    """Print the scenario's own metrics for its methods and controls, and the first one by site."""
    references = map(summary.row, ("teachers-mean", "student-transfer-labels", *_REFERENCES))
    baselines = tuple(filter(None, (local_baseline(summary), *references)))
    titles = {name: summary.titles[name] for name in summary.table_metrics}
    print_metrics(replace(summary, titles=titles, baselines=baselines))
    if not summary.sites:
        return
    name = summary.primary_metric
    rows = [row for row in (*summary.methods_in_order, *baselines) if row.clients]
    sites = list(summary.students[0].clients)
    if not sites:
        return
    lines = []
    for row in rows:
        stats = (row.clients.get(site, {}).get(name) for site in sites)
        scores = (format_interval(s.interval if s else None, titles[name].decimals) for s in stats)
        lines.append([row.name, *scores, format_epsilon(row.epsilon)])
    print()
    print_table([f"{titles[name].short_name} by site", *sites, "ε"], lines)


def _caveats(summary: Summary) -> Iterator[str]:
    student = summary.students[0]
    error = max_bootstrap_error([student.metrics[summary.primary_metric]])
    if error and not summary.sites:
        subject = "The MAE’s" if summary.primary_metric == "mae" else "Its"
        yield f"{subject} 95% test-set confidence interval is ± {format_number(error)}."
    ece = student.metrics["ece"].interval
    # Small test sets inflate the ECE by chance.
    if ece and ece.mean - (ece.bootstrap_error or 0.0) >= ECE_WARNING_THRESHOLD:
        text = f"It is miscalibrated (ECE {ece.mean:.3f}). Run `fedkd calibrate` on labeled data."
        yield Notice(text, code="miscalibrated", ece=ece.mean)
