"""The HTML report of a sweep: per-parameter charts, the Pareto front and all trials."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from markupsafe import Markup
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter

from fedkd.app.report.charts.html import Mark, StripChart, StripRow
from fedkd.app.report.charts.svg import (
    BACKGROUND_COLOR,
    BLUE,
    GREY,
    PANEL_SIZE,
    annotate_points,
    draw_svg,
    tooltip_id,
)
from fedkd.app.report.formatting import format_interval, join_words, shorten
from fedkd.app.report.layout import SvgFigure, render_page, write_page
from fedkd.app.report.results import load_results
from fedkd.app.report.sections.leakage import describe_leakage
from fedkd.app.sweep.points import SweepFile, short_keys, to_toml
from fedkd.app.sweep.results import SweepResults
from fedkd.app.sweep.summary import describe_sweep, shareable_command

_MIN_SI_PREFIX_VALUE = 10_000
_MAX_VALUE_LENGTH = 70


def write_sweep_page(results: SweepResults, source: SweepFile) -> Path:
    """Write ``report.html`` to the sweep directory and its parent, and return the first path."""
    best = load_results(results.trials[results.ranking[0]].trial.scenario.folder())
    titles = short_keys(results.keys)
    metrics = [metric.heading for metric in results.shown_metrics.values()]
    unranked = [index for index in range(len(results.trials)) if index not in results.ranking]
    page = render_page(
        "pages/sweep.html",
        best,
        title=results.scenario,
        kind="sweep",
        lead=describe_sweep(results),
        leakage=describe_leakage(best),
        facts=_facts(results),
        command=shareable_command(results, source),
        strips=[(titles[key], _compare_values(results, key)) for key in results.keys],
        pareto_front=_draw_pareto_front(results),
        header=["Trial", *titles.values(), *metrics, "Seeds"],
        rows=[_row(results, index) for index in (*results.ranking, *unranked)],
        text_columns=1 + len(results.keys),
        errors=[(t.trial.name, t.result.error) for t in results.trials if t.result.error],
    )
    return write_page(results.folder, page)


def _facts(results: SweepResults) -> list[tuple[str, str]]:
    runs = sum(len(evaluated.result.seeds) for evaluated in results.trials)
    return [
        ("Trials", str(len(results.trials))),
        ("Seeds", str(len(results.seeds))),
        ("Runs", str(runs)),
        ("Student", results.method_name),
        ("Objective", results.objective),
    ]


def _row(results: SweepResults, index: int) -> list[str]:
    trial = results.trials[index].trial
    result = results.trials[index].result
    page = trial.scenario.folder() / "report.html"
    name = str(index + 1)
    if page.is_file():
        name = Markup('<a href="../{}/report.html">{}</a>').format(page.parent.name, name)
    return [name, *results.cells(index), f"{len(result.seeds)} of {len(results.seeds)}"]


def _compare_values(results: SweepResults, key: str) -> StripChart:
    """Chart the objective of the trials, grouped by the value of one parameter."""
    objective = results.metrics[results.objective]
    values = [evaluated.trial.params[key] for evaluated in results.trials]
    if all(isinstance(value, int | float) for value in values):
        values.sort()
    by_value: dict[str, list[int]] = {to_toml(value): [] for value in values}
    for index in results.ranking:
        by_value[to_toml(results.trials[index].trial.params[key])].append(index)
    return StripChart(
        (objective.heading,),
        tuple(
            StripRow(shorten(text, _MAX_VALUE_LENGTH), (_marks(results, indices),))
            for text, indices in by_value.items()
        ),
        "",
    )


def _marks(results: SweepResults, indices: Sequence[int]) -> tuple[Mark, ...]:
    """Return a chart point for the best of these sweep trials, with each trial's mean as a dot."""
    if not indices:
        return ()
    best = indices[0]
    objective = results.objective
    interval = results.get_stats(best, objective).interval
    scores = [results.mean(index, objective) for index in indices]
    means = tuple(score for score in scores if score is not None)
    assert interval is not None  # Ranked trials always have the objective.
    text = f"{format_interval(interval)}, {results.trials[best].trial.name}"
    color = "blue" if best == results.ranking[0] else "grey"
    bounds = interval.bounds
    if bounds and results.objective_is_fraction:
        bounds = max(bounds[0], 0.0), min(bounds[1], 1.0)
    return (Mark(interval.mean, color, text, bounds, means if len(means) > 1 else ()),)


def _draw_pareto_front(results: SweepResults) -> SvgFigure:
    """Plot the objective against the trade-off metric, highlighting Pareto-optimal trials."""
    score, cost = results.compared_metrics.values()
    if not results.varies(results.cost_metric):
        _, *costs = results.metrics.values()
        names = join_words(metric.noun or metric.title for metric in costs)
        return SvgFigure(f"There is no trade-off to show: the trials do not differ in {names}.")
    trials = [i for i in results.ranking if results.mean(i, results.cost_metric) is not None]
    means = [
        [results.mean(i, name) for name in (results.cost_metric, results.objective)] for i in trials
    ]
    positions = np.array(means, np.float64)

    def draw(figure: Figure) -> None:
        ax = figure.subplots()
        ax.set(xlabel=cost.heading, ylabel=score.heading)
        ax.grid()
        if positions[:, 0].max() >= _MIN_SI_PREFIX_VALUE:
            ax.xaxis.set_major_formatter(EngFormatter(sep=""))  # 40k, 2M
        for index, (x, y) in zip(trials, positions, strict=True):
            interval = results.get_stats(index, results.objective).interval
            tooltip = tooltip_id(f"{results.trials[index].trial.name}: {format_interval(interval)}")
            fill, edge = (BLUE, BLUE) if index in results.pareto_front else (BACKGROUND_COLOR, GREY)
            ax.scatter(x, y, s=38, lw=1.4, zorder=3, color=fill, edgecolor=edge, gid=tooltip)
        ax.margins(0.09)
        annotate_points(ax, positions, [str(index + 1) for index in trials])

    return SvgFigure(
        "Trials are numbered as in the table below. Filled points are Pareto-optimal.",
        draw_svg("frontier", f"{score.heading} against {cost.heading}", (PANEL_SIZE, 3.2), draw),
    )
