"""Summarize topic model metrics across seeds."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedkd.app.report.leakage import describe_contents, describe_disclosed
from fedkd.app.report.metrics import Metric
from fedkd.app.report.summary import TEACHER_PREFIX, Summary, SummaryRow, summarize_metrics
from fedkd.app.report.summary_text import print_metrics
from fedkd.app.report.terminal.table import print_notes
from fedkd.errors import Notice
from fedkd.metrics.intervals import CONFIDENCE_LEVEL, holm_correction
from fedkd.results.formatting import format_interval, join_words
from fedkd.results.seed_result import SeedResult, load_results
from fedkd.topics.method import WORD_COUNT_CONTROL

TOPIC_METRIC_SPECS = {
    "npmi": Metric("NPMI"),
    "npmi_raw": Metric("NPMI by raw β"),
    "c_v": Metric("C_V"),
    "diversity": Metric("Diversity"),
    "near_duplicates": Metric("Near-duplicate topics", False, "duplicates"),
    "perplexity": Metric("Perplexity", higher_is_better=False, decimals=0),
    "accuracy": Metric("Accuracy of θ", short_name="acc"),
    "num_parameters": Metric("Parameters", higher_is_better=False, decimals=0),
}
_TESTED = ("npmi", "c_v", "diversity", "perplexity", "accuracy")
_PRINTED = ("npmi", "near_duplicates", "perplexity", "accuracy")
BEST_TEACHERS = "teachers: best"
MEAN_TEACHERS = "teachers: mean"


def summarize_topics(results: Sequence[SeedResult]) -> Summary:
    """Summarize a topic modeling run. The baseline is the first method; NPMI ranks the methods."""
    baseline = next(iter(results[0].methods))
    return summarize_metrics(
        [_add_teacher_rows(r) for r in results], TOPIC_METRIC_SPECS, baseline, "npmi"
    )


def _add_teacher_rows(result: SeedResult) -> SeedResult:
    """Add baseline rows with the best and the mean value of each metric across teachers."""
    teachers = [row for name, row in result.baselines.items() if name.startswith(TEACHER_PREFIX)]
    if not teachers:  # Word queries show the server no single teacher.
        return result
    best = {}
    mean = {}
    for name, metric in TOPIC_METRIC_SPECS.items():
        values = [row[name] for row in teachers if row.get(name) is not None]
        if values:
            best[name] = max(values) if metric.higher_is_better else min(values)
            mean[name] = statistics.fmean(values)
    return replace(result, baselines={**result.baselines, BEST_TEACHERS: best, MEAN_TEACHERS: mean})


def headline(summary: Summary) -> tuple[str, ...]:
    """Compare the first student with the no-teacher control and with the teachers."""
    student = summary.students[0]
    seeds = "on one seed" if len(summary.seeds) == 1 else f"over {len(summary.seeds)} seeds"
    if student.mean("npmi") is None:
        return (f"The server has no documents to evaluate the {student.name} student on.",)
    sentences = [f"The {student.name} student has {_describe(student)} {seeds}."]
    control = summary.row("student-alone") or summary.row(WORD_COUNT_CONTROL)
    if control and control is not student:
        paired = {name: d for name, d in control.paired.items() if name in _TESTED}
        p_values = holm_correction([d.p_value for d in paired.values()])
        tests = zip(paired.items(), p_values, strict=True)
        effects = [(summary.titles[name], d) for (name, d), p in tests if p <= 1 - CONFIDENCE_LEVEL]
        gains = [metric.title for metric, d in effects if metric.improves(d) is False]
        losses = [metric.title for metric, d in effects if metric.improves(d)]
        source = (
            "From word counts alone" if control.name == WORD_COUNT_CONTROL else "Without teachers"
        )
        text = f"{source}, it has {_describe(control)}. "
        if len(summary.seeds) == 1:
            text += "One seed cannot establish a gain."
        else:
            text += f"The teachers significantly improve {join_words(gains) or 'no metric'}"
            text += f", and worsen {join_words(losses)}." if losses else "."
        sentences.append(Notice(text, code="no_teacher_control", gains=gains, losses=losses))
    teachers = summary.row(MEAN_TEACHERS)
    if teachers:
        sentences.append(f"The average teacher has {_describe(teachers)}.")
    return tuple(sentences)


def _describe(row: SummaryRow) -> str:
    text = f"an NPMI of {format_interval(row.metrics['npmi'].interval)}"
    perplexity = row.metrics["perplexity"].interval
    return f"{text} and a perplexity of {format_interval(perplexity, 0)}" if perplexity else text


def print_topic_table(folder: Path) -> None:
    """Print the main metrics of each topic model and the comparison with the no-teacher control."""
    results = load_results(folder)
    summary = summarize_topics(results)
    titles = {name: summary.titles[name] for name in summary.table_metrics or _PRINTED}
    repeats = (BEST_TEACHERS, MEAN_TEACHERS) if len(summary.teachers) == 1 else ()
    baselines = tuple(row for row in summary.baselines if row.name not in repeats)
    print_metrics(replace(summary, titles=titles, baselines=baselines))
    print_notes("", *headline(summary), *describe_contents(results), *describe_disclosed(results))
