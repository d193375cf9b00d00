"""The report, files and terminal table of a sweep over keys other than epsilon."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from markupsafe import Markup

from fedkd._utils.files import display_path, write_text
from fedkd.app.report.algorithm_table import HEADER, LEGEND, format_comparison
from fedkd.app.report.charts.svg import draw_svg
from fedkd.app.report.layout import SvgFigure, render_page, write_page
from fedkd.app.report.parts import render_template
from fedkd.app.report.sections.algorithms import curves_svg
from fedkd.app.report.terminal.table import print_notes, print_table, print_text
from fedkd.app.sweep.curves import Curves
from fedkd.app.sweep.figure import FORMATS, draw_curves, figure_size, write_figures
from fedkd.app.sweep.grid_curves import GridCurves, scores_frame
from fedkd.app.sweep.points import short_keys, to_toml
from fedkd.app.sweep.results import SweepResults
from fedkd.results.formatting import DASH, format_interval, format_model
from fedkd.results.seed_result import CLIENTS_PREFIX

_SELECTION_CAVEAT = (
    "These are test scores, so the best of them is optimistic. To select settings, use validation "
    "data, as examples/optuna_search.py does."
)


def print_sweep_table(results: SweepResults) -> None:
    """Print any algorithms of each trial, the plotted numbers, and the path of the figure."""
    if results.comparisons:
        groups = {results.trial(n).name: c.rows for n, c in results.comparisons.items()}
        print(format_comparison(groups))
    curves = results.grid_curves
    if curves is None:
        return
    for setting in curves.settings:
        print_notes("", *filter(None, [setting]))
        print_table(*_tabulate(curves, setting))
    print_notes("", _describe(curves), _SELECTION_CAVEAT)
    print_figure_paths(curves, display_path(results.folder))


def print_figure_paths(curves: Curves, folder: Path) -> None:
    """Print where the figure and its numbers are."""
    print_text(f"plot     {folder / curves.file_name}.{{{','.join(FORMATS)},csv}}")


def write_figure_section(
    curves: Curves, folder: Path, heading: str, description: str, caption: str
) -> str:
    """Save the figure for a paper, and return the section of a report that shows and links it.

    Args:
        curves: What to plot. Its ``file_name`` names the files.
        folder: The report's directory, in which the caller also saves the numbers as CSV.
        heading: The title of the section.
        description: The figure's alternative text, for screen readers.
        caption: The text below the figure.
    """
    write_figures(curves, folder)
    width, height = figure_size(curves)
    size = (width, height) if len(curves.panels) > 1 else (1.7 * width, 1.4 * height)
    svg = draw_svg("curves", description, size, partial(draw_curves, curves=curves))
    return render_template(
        "sections/sweep_figure.html",
        heading=heading,
        figure=SvgFigure(caption, svg),
        name=curves.file_name,
        formats=(*FORMATS, "csv"),
    )


def write_sweep_page(results: SweepResults) -> Path:
    """Write the figure, its numbers and ``report.html``, and return the report's path."""
    curves = results.grid_curves
    page = render_page(
        "pages/sweep.html",
        (),
        title=results.scenario,
        kind="sweep",
        opening=_write_scores(results, curves) if curves else "",
        lead=[_describe(curves) if curves else "No algorithm left a model with test scores."],
        caveat=_SELECTION_CAVEAT,
        tables={name: _tabulate(curves, name) for name in curves.settings} if curves else {},
        algorithms=_algorithms_section(results) if results.comparisons else "",
        header=["Trial", *short_keys(results.keys).values()],
        rows=[
            [_link(results, number), *(to_toml(entry.trial.params[key]) for key in results.keys)]
            for number, entry in enumerate(results.trials, 1)
            if not entry.result.error
        ],
        errors=[(t.trial.name, t.result.error) for t in results.trials if t.result.error],
    )
    return write_page(results.folder, page)


def _write_scores(results: SweepResults, curves: GridCurves) -> str:
    """Save the plotted numbers and the figure, and return the opening of the report."""
    frame = scores_frame(list(results.model_scores()), results.objective, results.seeds)
    write_text(results.folder / f"{curves.file_name}.csv", frame.to_csv(index=False))
    caption = "Markers at the same value stand side by side."
    if len(curves.settings) > len(curves.panels):
        caption += f" These are the first {len(curves.panels)} settings. The tables have all."
    heading = f"{curves.metric.title} by {curves.key}"
    return write_figure_section(curves, results.folder, heading, _describe(curves), caption)


def _describe(curves: GridCurves) -> str:
    """Say what the numbers are."""
    count = len(curves.seeds)
    spread = f"means ± standard deviations of {count} seeds" if count > 1 else "of one seed"
    noun = curves.metric.noun or curves.metric.title
    text = f"Test {noun} {curves.metric.direction} against `{curves.key}`. Scores are {spread}."
    if any(point.model.startswith(CLIENTS_PREFIX) for point in curves.points):
        text += f" “{CLIENTS_PREFIX}” is the clients’ mean, for an algorithm without a student."
    return text


def _tabulate(curves: GridCurves, setting: str) -> tuple[list[str], list[list[str]]]:
    """Return the header and rows of a table with one row per model and one column per value."""
    rows = []
    for model, points in curves.by_model(setting).items():
        cells = dict.fromkeys(curves.labels, DASH)
        cells |= {p.x: format_interval(p.stats.interval, curves.metric.decimals) for p in points}
        has_dp = any(point.kind != "reference" for point in points)
        rows.append([format_model(model, "" if has_dp else "no DP"), *cells.values()])
    return [curves.metric.heading, *map(curves.column_title, curves.labels)], rows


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


def _link(results: SweepResults, number: int) -> str:
    """Link a trial's number to its own report."""
    link = Markup('<a href="../{}/report.html">{}</a>')
    return link.format(results.trial(number).scenario.folder().name, number)
