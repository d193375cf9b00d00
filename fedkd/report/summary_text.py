"""The result as text: a few sentences, each made from figures, and the terminal's table."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path
from statistics import fmean

from rich.text import Text

from fedkd.metrics.intervals import CONFIDENCE_LEVEL, PairedDifference, holm_correction
from fedkd.metrics.scores import METRIC_NAMES
from fedkd.report.formatting import MINUS, format_interval, format_number, join_words, shorten
from fedkd.report.results import SeedResult, load_results
from fedkd.report.sections.sharpness import find_sharpness_controls
from fedkd.report.summary import MAX_TEACHERS, METRIC_SPECS, Summary, SummaryRow, summarize
from fedkd.report.terminal.table import print_table, print_text

_SPACE = "\N{NO-BREAK SPACE}"
_COLUMNS = (*METRIC_NAMES, "accuracy_gap")
_MAX_NAMES = 10
_LONGEST_BASELINE = 30
ECE_WARNING_THRESHOLD = 0.1


def headline(summary: Summary) -> tuple[str, ...]:
    """Return the headline: the best method, its difference from the baseline, and what limits it.

    Sharpness controls take no part in the ranking, for they are not methods.
    """
    measure, ranked, best = summary.primary_metric, summary.ranked, summary.best
    if best is None:
        return ("No method has finished.",)
    noun = METRIC_SPECS[measure].noun
    value = format_interval(best.metrics[measure].interval)
    seeds = "on one seed" if len(summary.seeds) == 1 else f"over {len(summary.seeds)} seeds"
    if len(ranked) > 1:
        first = f"Of {len(ranked)} methods, {best.name} has the lowest {noun} {seeds}: {value}."
    else:
        first = f"{best.name} has a {noun} of {value} {seeds}."
    gap = _gap_sentence(best)
    if best.name == summary.baseline:
        return (first, *(["No other method improves on it."] if len(ranked) > 1 else []), *gap)
    difference = best.paired.get(measure)
    if difference is None:
        return (first, *gap)
    rivals = [row for _, row in ranked if measure in row.paired]
    p_values = holm_correction([row.paired[measure].p_value for row in rivals])
    return (
        first,
        _difference_sentence(
            difference, summary.baseline, p_values[rivals.index(best)], len(rivals)
        ),
        *_accuracy_sentence(best, summary.baseline),
        *_sharpness_sentence(summary, best, measure),
        *gap,
    )


def describe_outliers(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Name the clients whose answers do not go with those of the others, in whichever seeds."""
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
        moves = f"without it the mean answer moves by {format_number(fmean(influences))}"
        notes = [seeds] * (len(influences) < len(results)) + [moves] * any(influences)
        names.append(f"{name} ({'; '.join(notes)})" if notes else name)
    if len(names) > _MAX_NAMES:
        names = [*names[:_MAX_NAMES], f"{len(names) - _MAX_NAMES} more"]
    return (
        f"Answers that do not go with those of the other clients come from {join_words(names)}: an "
        "attack, a broken teacher, or one that knows other labels than most.",
    )


def print_results(config_folder: Path) -> None:
    """Print references, then methods, one row each, over the finished seeds of a configuration.

    Mean ± half width of the 95 % interval over seeds; "acc gap" is what a student loses
    against the ensemble that taught it. The last column is the paired difference from the baseline,
    colored where its interval excludes zero. Clients whose answers stand alone are named below.
    """
    results = load_results(config_folder)
    summary = summarize(results)
    rows = (*summary.select_baselines(MAX_TEACHERS), *summary.methods_in_order)
    header = table_header(summary)
    essential = [1 + _COLUMNS.index(m) for m in ("accuracy", summary.primary_metric)]
    cells = [_cells(row, summary) for row in rows]
    if not print_table(header, cells, essential=[*essential, len(header) - 1]):
        print_text("All measures are in the report, and here on a wider terminal.")
    sentences = _interval_sentence(summary), _sureness_sentence(summary), describe_outliers(results)
    for sentence in chain.from_iterable(sentences):
        print_text(sentence)


def _interval_sentence(summary: Summary) -> tuple[str, ...]:
    """Say how far other test rows would move the table's figures, where that is known."""
    measure = summary.primary_metric
    by_column = {
        METRIC_SPECS[m].short_name: [row.metrics[m].interval for row in summary.methods]
        for m in _COLUMNS
    }
    differences = [row.paired[measure].interval for row in summary.methods if measure in row.paired]
    by_column[f"Δ{METRIC_SPECS[measure].short_name}"] = [*differences]
    errors = {
        column: max(errors)
        for column, intervals in by_column.items()
        if (
            errors := [
                i.bootstrap_error
                for i in intervals
                if i is not None and i.bootstrap_error is not None
            ]
        )
    }
    if not errors:
        return ()
    moves = join_words(f"{column} by {format_number(error)}" for column, error in errors.items())
    seeds = "± is over seeds alone. " if len(summary.seeds) > 1 else ""
    return (f"{seeds}Other test rows may move {moves} (95 %).",)


def _sureness_sentence(summary: Summary) -> tuple[str, ...]:
    """Say what helps where the probabilities of students cannot be believed."""
    intervals = [row.metrics["ece"].interval for row in summary.methods if not row.is_control]
    known = [(i.mean, i.bootstrap_error or 0.0) for i in intervals if i is not None]
    worst, error = max(known, default=(0.0, 0.0))
    if worst - error < ECE_WARNING_THRESHOLD:  # few test rows give a large one by chance
        return ()
    return (
        f"Students are right more or less often than they say, by up to {format_number(worst)} (ECE). "
        "`fedkd calibrate` mends that with some labeled texts.",
    )


def table_header(summary: Summary) -> list[str]:
    """Return the headings of the terminal's table."""
    short = METRIC_SPECS[summary.primary_metric].short_name
    return [
        "",
        *(METRIC_SPECS[m].short_name for m in _COLUMNS),
        f"Δ{short} to {shorten(summary.baseline, _LONGEST_BASELINE)}",
    ]


def _cells(row: SummaryRow, summary: Summary) -> list[Text]:
    measure = summary.primary_metric
    difference = row.paired.get(measure)
    style = "dim" if row.is_control or row in summary.baselines else ""
    verdict = None if difference is None else METRIC_SPECS[measure].improves(difference)
    color = {None: style, True: "bold green", False: "bold red"}[verdict]
    change = "" if difference is None else format_interval(difference.interval, signed=True)
    figures = [format_interval(row.metrics[m].interval) for m in _COLUMNS]
    cells = [row.name, *(text.replace(MINUS, "-") for text in figures)]
    return [*(Text(cell, style) for cell in cells), Text(change.replace(MINUS, "-"), color)]


def _gap_sentence(best: SummaryRow) -> tuple[str, ...]:
    """Say what the student loses against the ensemble that taught it, where that is known."""
    gap = best.metrics["accuracy_gap"].interval
    if gap is None:
        return ()
    change = "loses" if gap.mean > 0 else "gains"
    size = format_interval(replace(gap, mean=abs(gap.mean)))
    return (f"Against the teachers that taught it, {best.name} {change} {size} of accuracy.",)


def _difference_sentence(
    difference: PairedDifference, baseline: str, p_value: float, methods: int
) -> str:
    """Say how far the best method is from the baseline, and whether that may be chance.

    Args:
        difference: between the two.
        baseline: its name.
        p_value: corrected for all methods that were compared.
        methods: how many these are.
    """
    interval = difference.interval
    size = format_number(abs(interval.mean))
    way = "lower" if interval.mean < 0 else "higher"
    if interval.bounds is None:
        return f"That is {size} {way} than {baseline}; one seed gives no interval."
    count = difference.num_lower if interval.mean < 0 else difference.num_higher
    low, high = (format_number(end, signed=True) for end in interval.bounds)
    seeds = f"95{_SPACE}% interval {low} to {high}; {way} on {count} of {interval.num_seeds} seeds"
    if interval.bootstrap_error is not None:
        seeds += f"; other test rows: ±{_SPACE}{format_number(interval.bootstrap_error)}"
    if difference.excludes_zero and methods > 1:
        verdict = "holds" if p_value <= 1 - CONFIDENCE_LEVEL else "may be chance"
        corrected = (
            f"as the largest of {methods} differences it {verdict} (Holm, p = {p_value:.2g})"
        )
        return f"That is {size} {way} than {baseline} ({seeds}); {corrected}."
    if difference.excludes_zero:
        return f"That is {size} {way} than {baseline} ({seeds})."
    return f"These results do not tell it from {baseline}: {size} {way} ({seeds})."


def _accuracy_sentence(best: SummaryRow, baseline: str) -> tuple[str, ...]:
    difference = best.paired.get("accuracy")
    if difference is None:
        return ()
    change = format_interval(difference.interval, signed=True)
    return (f"Its accuracy differs from that of {baseline} by {change}.",)


def _sharpness_sentence(summary: Summary, best: SummaryRow, metric: str) -> tuple[str, ...]:
    for control in find_sharpness_controls(summary):
        share = control.recovered.get(metric)
        if control.row.name == best.name and share is not None:
            part = f"{100 * share:.0f}{_SPACE}%" if share > 0 else "nothing"
            return (
                "A cross-entropy student sharpened to the same entropy, which knows nothing of "
                f"label meaning, reaches {part} of this gain.",
            )
    return ()
