"""The report, files and terminal table of a sweep, over epsilon or any other keys."""

import math
from functools import partial
from pathlib import Path
from typing import NamedTuple

from markupsafe import Markup

from fedkd._utils.files import display_path, write_text
from fedkd.app.report.algorithm_table import COLUMN_NOTES, HEADER, format_comparison
from fedkd.app.report.charts.svg import draw_svg
from fedkd.app.report.layout import SvgFigure, render_page, write_page
from fedkd.app.report.parts import render_template
from fedkd.app.report.sections.algorithms import curves_svg
from fedkd.app.report.terminal.table import print_notes, print_table, print_text
from fedkd.app.sweep.curves import PRIVATE_VOTES, CurvePoint, Curves, PrivacyCurves
from fedkd.app.sweep.figure import FORMATS, draw_curves, figure_size, write_figures
from fedkd.app.sweep.grid_curves import GridCurves
from fedkd.app.sweep.points import Trial, short_keys, to_toml
from fedkd.app.sweep.privacy import describe_curves, tabulate_guarantees
from fedkd.app.sweep.results import SweepResults
from fedkd.results.formatting import DASH, format_interval, format_model, join_words
from fedkd.results.seed_result import CLIENTS_PREFIX

_SELECTION_CAVEAT = (
    "These are test scores, so the best of them is optimistic. To select settings, use validation "
    "data, as examples/optuna_search.py does."
)


class _Wording(NamedTuple):
    """The texts around a figure and its tables. ``corner`` heads the column of models."""

    heading: str
    description: str
    caption: str
    corner: str
    notes: list[str]


def _wording(curves: PrivacyCurves | GridCurves) -> _Wording:
    """Say what the numbers are. Only this depends on whether the axis is epsilon."""
    count = len(curves.seeds)
    spread = f"means ± standard deviations of {count} seeds" if count > 1 else "of one seed"
    metric = curves.metric
    noun = metric.noun or metric.title
    fallbacks = [
        f"{model} fell back to kd at some points, which the CSV file marks."
        for model in dict.fromkeys(point.model for point in curves.points if point.note)
    ]
    if isinstance(curves, PrivacyCurves):
        guarantees = join_words(dict.fromkeys(curves.guarantees.values()))
        text = f"Test {noun} against each client’s budget ε ({guarantees}). Scores are {spread}."
        caption = "∞ is without DP. Markers at the same ε stand side by side."
        notes = [*fallbacks, *describe_curves(curves)]
        return _Wording("Privacy-utility trade-off", text, caption, noun, notes)
    text = f"Test {noun} {metric.direction} against `{curves.key}`. Scores are {spread}."
    if any(point.model.startswith(CLIENTS_PREFIX) for point in curves.points):
        text += f" “{CLIENTS_PREFIX}” is the clients’ mean, for an algorithm without a student."
    caption = "Markers at the same value stand side by side."
    if len(curves.settings) > len(curves.panels):
        caption += f" These are the first {len(curves.panels)} settings. The tables have all."
    heading = f"{metric.title} by {curves.key}"
    return _Wording(heading, text, caption, metric.heading, [*fallbacks, _SELECTION_CAVEAT])


def print_sweep_table(results: SweepResults) -> None:
    """Print any algorithms of each trial, the plotted numbers, and the path of the figure."""
    print_notes(*filter(None, [results.upper_bound]))
    if results.comparisons:
        groups = {results.trial(n).name: c.rows for n, c in results.comparisons.items()}
        print(format_comparison(groups))
    curves = results.curves or results.grid_curves
    if curves is None:
        return
    wording = _wording(curves)
    for title, table in _tables(curves, wording.corner).items():
        print_notes("", *filter(None, [title]))
        print_table(*table)
    print_notes("", wording.description, *wording.notes)
    stem = display_path(results.folder) / curves.file_name
    print_text(f"plot     {stem}.{{{','.join(FORMATS)},csv}}")


def write_sweep_page(results: SweepResults) -> Path:
    """Write the figure, its numbers and ``report.html``, and return the report's path."""
    curves = results.curves or results.grid_curves
    wording = _Wording("", "No algorithm left a model with test scores.", "", "", [])
    if curves:
        wording = _wording(curves)
    header, rows, audited = _trials_table(results)
    page = render_page(
        "pages/sweep.html",
        (),
        title=results.scenario,
        kind="sweep",
        opening=_write_figure(curves, results.folder, wording) if curves else "",
        lead=[wording.description, *filter(None, [results.upper_bound])],
        notes=wording.notes,
        curves=curves,
        tables=_tables(curves, wording.corner) if curves else {},
        algorithms=_algorithms_section(results) if results.comparisons else "",
        over_epsilon=results.curves is not None,
        header=header,
        rows=rows,
        audited=audited,
        errors=[(t.trial.name, t.result.error) for t in results.trials if t.result.error],
    )
    return write_page(results.folder, page)


def _write_figure(curves: Curves, folder: Path, wording: _Wording) -> str:
    """Save the figure and its numbers, and return the section of a report that shows them."""
    write_text(folder / f"{curves.file_name}.csv", curves.to_frame().to_csv(index=False))
    write_figures(curves, folder)
    width, height = figure_size(curves)
    size = (width, height) if len(curves.panels) > 1 else (1.7 * width, 1.4 * height)
    svg = draw_svg("curves", wording.description, size, partial(draw_curves, curves=curves))
    return render_template(
        "sections/sweep_figure.html",
        heading=wording.heading,
        figure=SvgFigure(wording.caption, svg),
        name=curves.file_name,
        formats=(*FORMATS, "csv"),
    )


def _tables(curves: Curves, corner: str) -> dict[str, tuple[list[str], list[list[str]]]]:
    """Return each setting's header and rows by its title: a row per model, a column per value."""
    tables = {}
    for setting in curves.settings:
        columns = curves.columns(setting)
        rows = []
        for model, points in curves.by_model(setting).items():
            cells = dict.fromkeys(columns, DASH) | {p.x: _cell(p, curves) for p in points}
            # Under ε = ∞, the column already says so.
            lacks_dp = all(p.kind == "reference" and math.isfinite(p.x) for p in points)
            rows.append([format_model(model, "no DP" if lacks_dp else ""), *cells.values()])
        title = (setting or "defaults") if len(curves.settings) > 1 else setting
        tables[title] = [corner, *columns.values()], rows
    return tables


def _cell(point: CurvePoint, curves: Curves) -> str:
    if point.kind == "method" and not point.has_teachers:
        return "no votes" if point.model == PRIVATE_VOTES else "no teachers"
    return format_interval(point.stats.interval, curves.metric.decimals)


def _trials_table(results: SweepResults) -> tuple[list[str], list[list[str]], bool]:
    """Return the header and rows of the completed trials, and whether these show an audit."""
    completed = {n: t.trial for n, t in enumerate(results.trials, 1) if not t.result.error}
    if results.curves:
        return tabulate_guarantees({_link(t, t.name): t for t in completed.values()})
    rows = [
        [_link(trial, number), *(to_toml(trial.params[key]) for key in results.keys)]
        for number, trial in completed.items()
    ]
    return ["Trial", *short_keys(results.keys).values()], rows, False


def _algorithms_section(results: SweepResults) -> str:
    """Render one table and one plot for the algorithms of all trials."""
    rows = []
    for number, comparison in results.comparisons.items():
        values = [to_toml(results.trial(number).params[key]) for key in results.keys]
        rows += [
            [_link(results.trial(number), number), *values, *row.cells()] for row in comparison.rows
        ]
    return render_template(
        "sections/algorithms.html",
        header=["Trial", *short_keys(results.keys).values(), *HEADER],
        rows=rows,
        text_columns=2 + len(results.keys),
        notes=COLUMN_NOTES,
        curves=curves_svg(results.titled_comparisons()),
    )


def _link(trial: Trial, text: object) -> str:
    """Link a text to a trial's own report."""
    return Markup('<a href="../{}/report.html">{}</a>').format(trial.scenario.folder().name, text)
