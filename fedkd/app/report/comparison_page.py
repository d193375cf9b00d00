"""Terminal and HTML output of ``fedkd compare``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from fedkd.app.report.charts.html import LegendEntry, StripChart, StripRow, interval_marks
from fedkd.app.report.comparison import ComparedRun, ComparedStudent
from fedkd.app.report.formatting import (
    DASH,
    format_epsilon,
    format_interval,
    format_number,
    join_words,
)
from fedkd.app.report.layout import render_page
from fedkd.app.report.metrics import Metric, ScoreCell, ScoreGroup, ScoreRow, score_cell
from fedkd.app.report.terminal.table import print_notes, print_table
from fedkd.errors import Notice
from fedkd.metrics.intervals import CONFIDENCE_LEVEL
from fedkd.metrics.scores import GAP_METRICS

_MAX_NAMES = 2
_PLOTTED_METRICS = ("accuracy", "w1", "diversity")


def describe_comparison(
    runs: Sequence[ComparedRun], students: Sequence[ComparedStudent]
) -> tuple[str, ...]:
    """Return sentences that name the students that differ significantly from the first run."""
    summary = runs[0].metrics
    name = summary.primary_metric
    metric = summary.titles[summary.primary_metric]
    compared = [student for student in students if name in student.differences]
    if not compared:
        text = (
            f"No paired comparison is possible: the runs share no seed with {runs[0].name}. "
            "Rerun with matching seeds (--set seeds=…)."
        )
        return (Notice(text, code="no_common_seed"),)
    noun = metric.noun or metric.title
    sentences = []
    for run in runs[1:]:
        in_run = [student for student in compared if student.run == run.name]
        for better, direction in ((True, "better"), (False, "worse")):
            names = [s.name for s in in_run if s.is_better(name, metric) is better]
            if names:
                verb = "has" if len(names) == 1 else "have"
                subject = _name_students(names, len(in_run), run.name)
                sentences.append(f"{subject} {verb} a {direction} {noun} than in {runs[0].name}.")
    if not sentences:
        text = f"No student differs significantly from {runs[0].name} in {noun}."
        sentences = [Notice(text, code="no_significant_difference")]
    note = "Differences are paired by seed, with 95 % confidence intervals."
    if len(compared) > 1:
        note = f"Differences are paired by seed and Holm-corrected for {len(compared)} comparisons."
    if all(s.differences[name].interval.half_width is None for s in compared):
        note = "The runs share only one seed, so significance cannot be tested."
    return (*sentences, note)


def _name_students(names: Sequence[str], count: int, run: str) -> str:
    if len(names) <= _MAX_NAMES:
        return f"{join_words(names)} of {run}"
    return f"{'All' if len(names) == count else f'{len(names)} of'} {count} students of {run}"


def print_comparison(runs: Sequence[ComparedRun], students: Sequence[ComparedStudent]) -> None:
    """Print each student's main metrics, and the differences from the first run."""
    summary = runs[0].metrics
    names = list(dict.fromkeys((summary.primary_metric, "macro_f1", "perplexity")))
    metrics = [(name, summary.titles[name]) for name in names if name in summary.titles]
    header = ["", "run"]
    for _, metric in metrics:
        short = metric.short_name or metric.title
        header += [short, f"Δ{short}", "p"]
    rows = []
    for student in students:
        cells = [cell for name, metric in metrics for cell in _cells(student, name, metric)]
        rows.append([student.name, student.run, *cells, format_epsilon(student.epsilon)])
    print_table([*header, "ε"], rows, left=2)
    print_notes(*describe_comparison(runs, students))


def _cells(student: ComparedStudent, name: str, metric: Metric) -> list[str]:
    """Format the value, the difference and the corrected p-value."""
    value = format_interval(student.metrics[name].interval, metric.decimals)
    difference = student.differences.get(name)
    if difference is None:
        return [value, "", ""]
    change = format_interval(difference.interval, metric.decimals, signed=True)
    p_value = DASH if difference.interval.half_width is None else f"{student.p_values[name]:.2g}"
    return [value, change, p_value]


def comparison_page(
    runs: Sequence[ComparedRun],
    students: Sequence[ComparedStudent],
    settings: Sequence[tuple[str, ...]],
    folders: Mapping[str, str],
) -> str:
    """Render the comparison with the first of ``runs`` as an HTML page.

    Args:
        runs: The compared runs.
        students: The students of all runs, with their differences from the first run.
        settings: One row per differing scenario key: the key, then its value in each run.
        folders: Directory of each run, by run name.
    """
    titles = {
        name: metric
        for name, metric in runs[0].metrics.titles.items()
        if name not in GAP_METRICS and any(s.metrics[name].interval for s in students)
    }
    groups = [
        ScoreGroup(
            f"{run.name}  {folders[run.name]}, seeds {join_words(run.metrics.seeds)}",
            tuple(_score_row(s, titles) for s in students if s.run == run.name),
        )
        for run in runs
    ]
    return render_page(
        "pages/comparison.html",
        (),
        title=" and ".join(dict.fromkeys(run.metrics.scenario for run in runs)),
        lead=describe_comparison(runs, students),
        facts=[(run.name, "/".join(Path(folders[run.name]).parts[-2:])) for run in runs],
        kind="comparison",
        chart=_compare_students(runs, students, titles),
        metrics=list(titles.values()),
        groups=groups,
        first=runs[0].name,
        names=["Key", *(run.name for run in runs)],
        settings=settings,
    )


def _compare_students(
    runs: Sequence[ComparedRun], students: Sequence[ComparedStudent], titles: Mapping[str, Metric]
) -> StripChart:
    """Chart the students' metrics, grouping students of the same name."""
    primary = runs[0].metrics.primary_metric
    shown = [name for name in dict.fromkeys((primary, *_PLOTTED_METRICS)) if name in titles]
    names = list(dict.fromkeys(student.name for student in students))
    in_order = sorted(students, key=lambda student: names.index(student.name))
    palette = ["blue", "orange", "purple"] if len(runs) <= 4 else ["blue"] * len(runs)
    colors = {run.name: color for run, color in zip(runs, ["grey", *palette], strict=False)}
    return StripChart(
        columns=tuple(titles[name].heading for name in shown),
        rows=tuple(
            StripRow(
                f"{student.name} {student.run}",
                tuple(interval_marks(student.metrics[name], colors[student.run]) for name in shown),
            )
            for student in in_order
        ),
        legend=tuple(LegendEntry(color, name) for name, color in colors.items()),
        caption="Bars are 95 % confidence intervals over seeds; faint dots are individual seeds.",
    )


def _score_row(student: ComparedStudent, titles: Mapping[str, Metric]) -> ScoreRow:
    cells = tuple(_score_cell(student, name, metric) for name, metric in titles.items())
    other = student.compared_to if student.compared_to != student.name else ""
    tag = f"vs. {other}" if other else ""
    return ScoreRow(student.name, cells, tag=tag, epsilon=format_epsilon(student.epsilon))


def _score_cell(student: ComparedStudent, name: str, metric: Metric) -> ScoreCell:
    """Build a cell whose difference is colored only if it is significant after Holm correction."""
    cell = score_cell(metric, student.metrics[name], student.differences.get(name))
    if not cell.difference:
        return cell
    p_value = student.p_values[name]
    detail = f"{cell.detail}; Holm-corrected p = {format_number(p_value)}"
    return replace(
        cell, verdict=cell.verdict if p_value <= 1 - CONFIDENCE_LEVEL else "", detail=detail
    )
