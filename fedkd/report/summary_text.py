"""The headline sentences and the terminal table of a classification run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from rich.text import Text

from fedkd.errors import Notice
from fedkd.metrics.intervals import CONFIDENCE_LEVEL, PairedDifference, holm_correction
from fedkd.metrics.scores import METRIC_NAMES
from fedkd.report.formatting import MINUS, format_interval, format_number, join_words, shorten
from fedkd.report.metrics import max_bootstrap_error
from fedkd.report.results import SeedResult, load_results
from fedkd.report.sections.client_evaluation import federated_headline
from fedkd.report.sections.sharpness import find_sharpness_controls
from fedkd.report.summary import (
    AGREEMENT_CAVEAT,
    MAJORITY_BASELINE,
    MAX_TEACHERS,
    METRIC_SPECS,
    Summary,
    SummaryRow,
    summarize,
)
from fedkd.report.terminal.table import print_notes, print_table

_NBSP = "\N{NO-BREAK SPACE}"
_COLUMNS = (*METRIC_NAMES, "accuracy_gap")
_MAX_NAMES = 10
_MAX_BASELINE_LENGTH = 30
ECE_WARNING_THRESHOLD = 0.1


def headline(summary: Summary) -> tuple[str, ...]:
    """Return sentences on the best method, its difference from the baseline and any caveats."""
    metric, best = summary.primary_metric, summary.best
    ranked = [row for row in summary.students if row.mean(metric) is not None]
    if best is None:
        return ("No method has finished.",)
    if metric == "agreement":
        return _agreement_sentences(summary, best)
    noun = METRIC_SPECS[metric].noun
    value = format_interval(best.metrics[metric].interval)
    seeds = "on one seed" if len(summary.seeds) == 1 else f"over {len(summary.seeds)} seeds"
    if len(ranked) > 1:
        first = f"Of {len(ranked)} methods, {best.name} has the lowest {noun} {seeds}: {value}."
    else:
        first = f"{best.name} has a {noun} of {value} {seeds}."
    gap = (*_averaging_sentence(summary, best), *_gap_sentence(best))
    if best.name == summary.baseline:
        verdict = Notice("No other method improves on it.", code="baseline_is_best")
        return (first, *([verdict] if len(ranked) > 1 else []), *gap)
    difference = best.paired.get(metric)
    if difference is None:
        return (first, *gap)
    compared = [row for row in ranked if metric in row.paired]
    p_values = holm_correction([row.paired[metric].p_value for row in compared])
    return (
        first,
        _difference_sentence(
            difference, summary.baseline, p_values[compared.index(best)], len(compared)
        ),
        *_accuracy_sentence(best, summary.baseline),
        *_sharpness_sentence(summary, best, metric),
        *gap,
    )


def _agreement_sentences(summary: Summary, best: SummaryRow) -> tuple[str, ...]:
    majority = summary.row(MAJORITY_BASELINE)
    assert majority is not None
    value = format_interval(best.metrics["agreement"].interval, with_bootstrap=True)
    chance = format_interval(majority.metrics["agreement"].interval)
    return (
        f"The {best.name} student’s agreement with the teachers is {value} on held-out samples.",
        f"Always predicting their most frequent class gives {chance}.",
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
        seeds = f"in {len(influences)} of {len(results)} seeds"
        influence = f"influence on the mean prediction {format_number(fmean(influences))}"
        notes = [seeds] * (len(influences) < len(results)) + [influence] * any(influences)
        names.append(f"{name} ({'; '.join(notes)})" if notes else name)
    if len(names) > _MAX_NAMES:
        names = [*names[:_MAX_NAMES], f"{len(names) - _MAX_NAMES} more"]
    text = (
        f"The predictions of {join_words(names)} disagree with those of the other clients. "
        "This is expected if they have different classes. Otherwise, suspect poisoning or a fault."
    )
    return (Notice(text, code="outlier_clients", clients=list(flagged)),)


def print_results(config_folder: Path) -> None:
    """Print the metrics of a run's baselines and methods, followed by notes and warnings.

    Values are the mean ± half-width of the 95 % confidence interval over completed seeds. "acc gap"
    is the accuracy of the teacher ensemble minus that of the student. The last column is the paired
    difference from the baseline method, colored if its interval excludes zero.
    """
    results = load_results(config_folder)
    summary = summarize(results)
    rows = (*summary.select_baselines(MAX_TEACHERS), *summary.methods_in_order)
    if results[0].num_held_out:
        print_notes(*federated_headline(results))
        lines = [[r.name, *(format_interval(m.interval) for m in r.metrics.values())] for r in rows]
        print_table(["", *(metric.title for metric in summary.titles.values())], lines)
        note = f"Measured on {results[0].num_held_out:,} held-out samples. This is not accuracy."
        print_notes(note, *describe_outliers(results))
        return
    primary = METRIC_SPECS[summary.primary_metric].short_name
    difference = f"Δ{primary} vs {shorten(summary.baseline, _MAX_BASELINE_LENGTH)}"
    header = ["", *(METRIC_SPECS[m].short_name for m in _COLUMNS), difference]
    essential = [1 + _COLUMNS.index(m) for m in ("accuracy", summary.primary_metric)]
    cells = [_cells(row, summary) for row in rows]
    if not print_table(header, cells, essential=[*essential, len(header) - 1]):
        text = "Some columns are hidden. Widen the terminal or see the HTML report."
        print_notes(Notice(text, code="columns_hidden"))
    print_notes(*_interval_sentence(summary), *_calibration_warning(summary))
    print_notes(*describe_outliers(results))


def _interval_sentence(summary: Summary) -> tuple[str, ...]:
    """Describe each metric's widest test-set bootstrap confidence interval, if available."""
    metric = summary.primary_metric
    errors = {
        METRIC_SPECS[m].short_name: max_bootstrap_error(row.metrics[m] for row in summary.methods)
        for m in _COLUMNS
    }
    differences = [row.paired[metric] for row in summary.methods if metric in row.paired]
    errors[f"Δ{METRIC_SPECS[metric].short_name}"] = max_bootstrap_error(differences)
    widths = [f"{name}{_NBSP}±{format_number(e)}" for name, e in errors.items() if e is not None]
    if not widths:
        return ()
    seeds = "The table shows 95% intervals over seeds. " if len(summary.seeds) > 1 else ""
    return (f"{seeds}Test-set 95% confidence intervals: {', '.join(widths)}.",)


def _calibration_warning(summary: Summary) -> tuple[str, ...]:
    intervals = [row.metrics["ece"].interval for row in summary.methods if not row.is_control]
    eces = [(i.mean, i.bootstrap_error or 0.0) for i in intervals if i is not None]
    worst, error = max(eces, default=(0.0, 0.0))
    if worst - error < ECE_WARNING_THRESHOLD:  # Small test sets inflate the ECE by chance.
        return ()
    text = f"A student is miscalibrated (ECE {worst:.3f}). Run `fedkd calibrate` on labeled data."
    return (Notice(text, code="miscalibrated", ece=worst),)


def _cells(row: SummaryRow, summary: Summary) -> list[Text]:
    metric = summary.primary_metric
    difference = row.paired.get(metric)
    style = "dim" if row.is_control or row in summary.baselines else ""
    verdict = None if difference is None else METRIC_SPECS[metric].improves(difference)
    color = {None: style, True: "bold green", False: "bold red"}[verdict]
    change = "" if difference is None else format_interval(difference.interval, signed=True)
    values = [format_interval(row.metrics[m].interval) for m in _COLUMNS]
    cells = [row.name, *(text.replace(MINUS, "-") for text in values)]
    return [*(Text(cell, style) for cell in cells), Text(change.replace(MINUS, "-"), color)]


def _averaging_sentence(summary: Summary, best: SummaryRow) -> tuple[str, ...]:
    rows = [best, *filter(None, map(summary.row, ("fedavg", "fedprox")))]
    parts = [f"{format_interval(row.metrics['accuracy'].interval)} for {row.name}" for row in rows]
    return (f"Test accuracy is {join_words(parts)}.",) if len(rows) > 1 else ()


def _gap_sentence(best: SummaryRow) -> tuple[str, ...]:
    gap = best.metrics["accuracy_gap"].interval
    if gap is None:
        return ()
    direction = "below" if gap.mean > 0 else "above"
    size = format_interval(replace(gap, mean=abs(gap.mean)))
    text = f"The accuracy of {best.name} is {size} {direction} that of its teacher ensemble."
    return (Notice(text, code="accuracy_gap", gap=gap.mean),)


def _difference_sentence(
    difference: PairedDifference, baseline: str, p_value: float, num_tests: int
) -> str:
    """Describe a difference from the baseline and its significance given a corrected p-value."""
    interval = difference.interval
    size = format_number(abs(interval.mean))
    direction = "lower" if interval.mean < 0 else "higher"
    if interval.bounds is None:
        return f"That is {size} {direction} than {baseline}; one seed gives no confidence interval."
    count = difference.num_lower if interval.mean < 0 else difference.num_higher
    low, high = (format_number(end, signed=True) for end in interval.bounds)
    seeds = f"95{_NBSP}% CI {low} to {high}; {direction} on {count} of {interval.num_seeds} seeds"
    if interval.bootstrap_error is not None:
        seeds += f"; test-set CI ±{_NBSP}{format_number(interval.bootstrap_error)}"
    text = f"That is {size} {direction} than {baseline} ({seeds})"
    if not difference.excludes_zero:
        return Notice(f"{text}, which is not significant.", code="not_significant")
    significant = num_tests == 1 or p_value <= 1 - CONFIDENCE_LEVEL
    if num_tests > 1:
        verdict = "significant" if significant else "not significant"
        text += f", {verdict} after Holm correction for {num_tests} tests (p = {p_value:.2g})"
    code = "significant" if significant else "not_significant_after_correction"
    return Notice(f"{text}.", code=code, num_tests=num_tests)


def _accuracy_sentence(best: SummaryRow, baseline: str) -> tuple[str, ...]:
    difference = best.paired.get("accuracy")
    if difference is None:
        return ()
    change = format_interval(difference.interval, signed=True)
    return (f"Its accuracy differs from that of {baseline} by {change}.",)


def _sharpness_sentence(summary: Summary, best: SummaryRow, metric: str) -> tuple[str, ...]:
    for control in find_sharpness_controls(summary):
        fraction = control.recovered.get(metric)
        if control.row.name == best.name and fraction is not None:
            part = f"{100 * fraction:.0f}{_NBSP}%" if fraction > 0 else "none"
            return (
                "A cross-entropy student sharpened to the same entropy achieves "
                f"{part} of this gain without using the label geometry.",
            )
    return ()
