"""The comparison of runs, as the terminal's table and as a page of its own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from rich.text import Text

from fedkd.metrics.intervals import CONFIDENCE_LEVEL
from fedkd.metrics.scores import GAP_METRICS
from fedkd.report.charts.html import LegendEntry, StripChart, StripRow, interval_marks
from fedkd.report.comparison import ComparedRun, ComparedStudent
from fedkd.report.formatting import DASH, MINUS, format_interval, format_number, join_words
from fedkd.report.layout import render_page
from fedkd.report.metrics import Metric, ScoreCell, ScoreGroup, ScoreRow, score_cell
from fedkd.report.terminal.table import print_table, print_text

_MAX_NAMES = 2
_COMPARED = ("accuracy", "w1", "diversity")


def describe_comparison(
    runs: Sequence[ComparedRun], students: Sequence[ComparedStudent]
) -> tuple[str, ...]:
    """Return the result in words: which students differ from the first run's beyond chance."""
    figures = runs[0].metrics
    name, measure = figures.primary_metric, figures.titles[figures.primary_metric]
    compared = [student for student in students if name in student.differences]
    if not compared:
        return (
            f"The runs have no seed in common with {runs[0].name}, so that nothing is paired. "
            "Run one of them with --set seeds=… of the other.",
        )
    noun = measure.noun or measure.title
    sentences = []
    for run in runs[1:]:
        own = [student for student in compared if student.run == run.name]
        for better, way in ((True, "better"), (False, "worse")):
            names = [s.name for s in own if s.is_better(name, measure) is better]
            if names:
                verb = "has" if len(names) == 1 else "have"
                who = _name_students(names, len(own), run.name)
                sentences.append(f"{who} {verb} a {way} {noun} than in {runs[0].name}.")
    if not sentences:
        sentences = [f"By {noun}, no student differs from {runs[0].name} by more than chance may."]
    note = "Differences are paired by seed, with 95 % intervals."
    if len(compared) > 1:
        note = (
            f"Differences are paired by seed; this holds for all {len(compared)} together (Holm)."
        )
    if all(s.differences[name].interval.half_width is None for s in compared):
        note = "One seed in common gives no interval: differences may be chance."
    return (*sentences, note)


def _name_students(names: Sequence[str], count: int, run: str) -> str:
    """Return some of the ``count`` students of a run as the subject of a sentence."""
    if len(names) <= _MAX_NAMES:
        return f"{join_words(names)} of {run}"
    return f"{'All' if len(names) == count else f'{len(names)} of'} {count} students of {run}"


def print_comparison(runs: Sequence[ComparedRun], students: Sequence[ComparedStudent]) -> None:
    """Print a row a student: the measure that ranks methods, accuracy, and their differences."""
    figures = runs[0].metrics
    names = list(dict.fromkeys((figures.primary_metric, "accuracy")))
    measures = [(name, figures.titles[name]) for name in names]
    header = ["", "run"]
    for _, measure in measures:
        short = measure.short_name or measure.title
        header += [short, f"Δ{short}", "p"]
    rows = [
        [student.name, student.run, *(c for name, m in measures for c in _cells(student, name, m))]
        for student in students
    ]
    print_table(header, rows, left=2)
    for sentence in describe_comparison(runs, students):
        print_text(sentence)


def _cells(student: ComparedStudent, name: str, metric: Metric) -> list[str | Text]:
    """Return value, difference and corrected p-value, the difference in the verdict's color."""
    value = format_interval(student.metrics[name].interval, metric.decimals)
    difference = student.differences.get(name)
    if difference is None:
        return [value.replace(MINUS, "-"), "", ""]
    change = format_interval(difference.interval, metric.decimals, signed=True)
    color = {None: "", True: "bold green", False: "bold red"}[student.is_better(name, metric)]
    p_value = DASH if difference.interval.half_width is None else f"{student.p_values[name]:.2g}"
    return [value.replace(MINUS, "-"), Text(change.replace(MINUS, "-"), color), p_value]


def comparison_page(
    runs: Sequence[ComparedRun],
    students: Sequence[ComparedStudent],
    settings: Sequence[tuple[str, ...]],
    folders: Mapping[str, str],
) -> str:
    """Return the comparison as a page.

    Args:
        runs: the first is what others are compared with.
        students: those of all runs.
        settings: lines of a key and its value in each run.
        folders: where each run lies, by its name.
    """
    titles = {
        name: measure
        for name, measure in runs[0].metrics.titles.items()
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
        measures=list(titles.values()),
        groups=groups,
        first=runs[0].name,
        names=["Key", *(run.name for run in runs)],
        settings=settings,
    )


def _compare_students(
    runs: Sequence[ComparedRun], students: Sequence[ComparedStudent], titles: Mapping[str, Metric]
) -> StripChart:
    """Return the students' means, intervals and seeds, those of one name below one another."""
    primary = runs[0].metrics.primary_metric
    shown = [name for name in dict.fromkeys((primary, *_COMPARED)) if name in titles]
    names = list(dict.fromkeys(student.name for student in students))
    in_order = sorted(students, key=lambda student: names.index(student.name))
    looks = {run.name: look for run, look in zip(runs, _looks(len(runs)), strict=True)}
    return StripChart(
        columns=tuple(titles[name].heading for name in shown),
        rows=tuple(
            StripRow(
                f"{student.name} {student.run}",
                tuple(interval_marks(student.metrics[name], looks[student.run]) for name in shown),
            )
            for student in in_order
        ),
        legend=tuple(LegendEntry(look, name) for name, look in looks.items()),
        caption="Bars are 95 % intervals over seeds, pale dots single seeds.",
    )


def _looks(count: int) -> Sequence[str]:
    """Return grey for the first run, and colors for the others as far as they go."""
    colors = ("blue", "orange", "purple")
    return ("grey", *(colors[: count - 1] if count <= 4 else ["blue"] * (count - 1)))


def _score_row(student: ComparedStudent, titles: Mapping[str, Metric]) -> ScoreRow:
    cells = tuple(_score_cell(student, name, measure) for name, measure in titles.items())
    other = student.compared_to if student.compared_to != student.name else ""
    return ScoreRow(student.name, cells, tag=f"against {other}" if other else "")


def _score_cell(student: ComparedStudent, name: str, metric: Metric) -> ScoreCell:
    """Return a cell whose difference is colored only where it holds after correction."""
    cell = score_cell(metric, student.metrics[name], student.differences.get(name))
    if not cell.difference:
        return cell
    p_value = student.p_values[name]
    detail = f"{cell.detail}; p = {format_number(p_value)} by Holm's method"
    return replace(
        cell, verdict=cell.verdict if p_value <= 1 - CONFIDENCE_LEVEL else "", detail=detail
    )
