"""Summarize topic model metrics across seeds."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedkd.report.formatting import DASH, format_interval, format_number, join_words
from fedkd.report.metrics import Metric
from fedkd.report.results import SeedResult, load_results
from fedkd.report.summary import TEACHER_PREFIX, Summary, SummaryRow, summarize_metrics
from fedkd.report.terminal.table import print_table

TOPIC_METRIC_SPECS = {
    "npmi": Metric("NPMI"),
    "c_v": Metric("C_V"),
    "diversity": Metric("Diversity"),
    "irbo": Metric("IRBO"),
    "perplexity": Metric("Perplexity", higher_is_better=False, decimals=0),
    "accuracy": Metric("Accuracy of θ"),
}
BEST_TEACHERS, MEAN_TEACHERS = "teachers: best of each seed", "teachers: mean"
_WIDTH = 30


def summarize_topics(results: Sequence[SeedResult]) -> Summary:
    """Summarize a topic modeling run. The baseline is the first method; NPMI ranks the methods."""
    baseline = next(iter(results[0].methods))
    return summarize_metrics(
        [_add_teacher_rows(r) for r in results], TOPIC_METRIC_SPECS, baseline, "npmi"
    )


def _add_teacher_rows(result: SeedResult) -> SeedResult:
    """Add baseline rows with the best and the mean value of each metric across teachers."""
    teachers = [row for name, row in result.baselines.items() if name.startswith(TEACHER_PREFIX)]
    best, mean = {}, {}
    for name, metric in TOPIC_METRIC_SPECS.items():
        if values := [row[name] for row in teachers if row.get(name) is not None]:
            best[name] = max(values) if metric.higher_is_better else min(values)
            mean[name] = statistics.fmean(values)
    return replace(result, baselines={**result.baselines, BEST_TEACHERS: best, MEAN_TEACHERS: mean})


def headline(summary: Summary) -> str:
    """Return a sentence that compares the first student's NPMI with that of the teachers."""
    npmi = {row.name: row.metrics["npmi"].interval for row in summary.models}
    student, mean, best = npmi[summary.baseline], npmi[MEAN_TEACHERS], npmi[BEST_TEACHERS]
    if student is None:
        return f"Topic coherence is undefined for {summary.baseline}."
    count = len(summary.seeds)
    seeds = "on one seed" if count == 1 else f"over {count} seeds"
    first = f"The topics of {summary.baseline} reach an NPMI of {format_interval(student)} {seeds}"
    if mean is None or best is None:
        return f"{first}."
    return (
        f"{first}; the clients’ teachers reach {format_number(mean.mean)} on average and "
        f"{format_number(best.mean)} at best."
    )


def print_topic_table(folder: Path) -> None:
    """Print the median and range of each model's metrics across completed seeds."""
    summary = summarize_topics(load_results(folder))
    print_table(
        ["model", *(metric.title for metric in TOPIC_METRIC_SPECS.values())],
        [[row.name, *_cells(row)] for row in summary.models],
        title=f"{summary.scenario}, seeds {join_words(summary.seeds)}",
        essential=(1, 3),
    )


def markdown_table(summary: Summary) -> str:
    """Format the median and range of each model's metrics as a Markdown table."""
    lines = [
        f"{summary.scenario}, seeds {list(summary.seeds)}: median (min … max)",
        "",
        f"| {'model':<{_WIDTH}} | {' | '.join(TOPIC_METRIC_SPECS)} |",
        f"|{'-' * (_WIDTH + 2)}|{'|'.join(['---'] * len(TOPIC_METRIC_SPECS))}|",
        *(f"| {row.name:<{_WIDTH}} | {' | '.join(_cells(row))} |" for row in summary.models),
    ]
    return "\n".join(lines) + "\n"


def _cells(row: SummaryRow) -> list[str]:
    cells = []
    for name, metric in TOPIC_METRIC_SPECS.items():
        values = [value for value in row.metrics[name].values if value is not None]
        if not values:
            cells.append(DASH)
            continue
        stats = statistics.median(values), min(values), max(values)
        median, low, high = (f"{value:.{metric.decimals}f}" for value in stats)
        cells.append(median if low == high else f"{median} ({low} … {high})")
    return cells
