"""The report and terminal table of a sweep over keys other than epsilon."""

from __future__ import annotations

from pathlib import Path

from markupsafe import Markup

from fedkd.app.report.algorithm_table import HEADER, LEGEND, format_comparison
from fedkd.app.report.charts.html import StripChart, StripRow, interval_marks
from fedkd.app.report.layout import render_page, write_page
from fedkd.app.report.parts import render_template
from fedkd.app.report.sections.algorithms import curves_svg
from fedkd.app.report.terminal.table import print_notes, print_table
from fedkd.app.sweep.points import short_keys, to_toml
from fedkd.app.sweep.results import ACCURACY, StudentScores, SweepResults
from fedkd.results.formatting import format_interval, shorten

_MAX_NAME_LENGTH = 70
_SELECTION_CAVEAT = (
    "These are test scores, so the best of them is optimistic. To select settings, use validation "
    "data, as examples/optuna_search.py does."
)


def print_sweep_table(results: SweepResults) -> None:
    """Print each trial's algorithms, or the plotted metric of its students, in grid order."""
    if results.comparisons:
        groups = {results.trial(n).name: c.rows for n, c in results.comparisons.items()}
        print(format_comparison(groups))
    if _shows_students(results):
        header = _header(results)
        rows = [[str(row.number), *_cells(results, row)] for row in results.student_scores()]
        print_table(header, rows, left=len(header) - 1)
        if len(results.seeds) > 1:
            print_notes("", "In this table, ± is the standard deviation over seeds.")
    print_notes(_SELECTION_CAVEAT)


def write_sweep_page(results: SweepResults) -> Path:
    """Write ``report.html`` to the sweep directory and its parent, and return the first path."""
    page = render_page(
        "pages/sweep.html",
        (),
        title=results.scenario,
        kind="sweep",
        lead=[_SELECTION_CAVEAT],
        facts=[("Trials", str(len(results.trials))), ("Seeds", str(len(results.seeds)))],
        algorithms=_algorithms_section(results) if results.comparisons else "",
        chart=_compare_trials(results) if _shows_students(results) else None,
        header=_header(results),
        rows=[
            [_link(results, scores.number), *_cells(results, scores)]
            for scores in results.student_scores()
        ],
        errors=[(t.trial.name, t.result.error) for t in results.trials if t.result.error],
    )
    return write_page(results.folder, page)


def _shows_students(results: SweepResults) -> bool:
    """Return whether the plotted metric needs a table, since that of the algorithms lacks it."""
    return not results.comparisons or results.objective != ACCURACY


def _algorithms_section(results: SweepResults) -> str:
    """Render one table and one plot for the algorithms of all trials."""
    rows = []
    for number, comparison in results.comparisons.items():
        values = [to_toml(results.trial(number).params[key]) for key in results.keys]
        rows += [[_link(results, number), *values, *row.cells()] for row in comparison.rows]
    return render_template(
        "sections/algorithms.html",
        header=["Trial", *short_keys(results.keys).values(), *HEADER],
        rows=rows,
        text_columns=2 + len(results.keys),
        legend=LEGEND,
        curves=curves_svg(results.titled_comparisons()),
    )


def _header(results: SweepResults) -> list[str]:
    metric = results.metrics[results.objective]
    return ["Trial", *short_keys(results.keys).values(), "Student", metric.heading]


def _cells(results: SweepResults, scores: StudentScores) -> list[str]:
    """Format a trial's parameters, a student's name and its plotted metric."""
    values = [to_toml(scores.trial.params[key]) for key in results.keys]
    decimals = results.metrics[results.objective].decimals
    score = format_interval(scores.metrics[results.objective].interval, decimals)
    return [*values, scores.student, score]


def _link(results: SweepResults, number: int) -> str:
    """Link a trial's number to its own report."""
    link = Markup('<a href="../{}/report.html">{}</a>')
    return link.format(results.trial(number).scenario.folder().name, number)


def _compare_trials(results: SweepResults) -> StripChart:
    """Chart the plotted metric, with the same rows as the table."""
    rows = []
    for scores in results.student_scores():
        name = f"{shorten(scores.trial.name, _MAX_NAME_LENGTH)}: {scores.student}"
        marks = interval_marks(scores.metrics[results.objective], "blue")
        rows.append(StripRow(name, (marks,)))
    caption = "Means ± standard deviations over seeds. Faint dots are single seeds."
    return StripChart((results.metrics[results.objective].heading,), tuple(rows), caption)
