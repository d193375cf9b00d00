"""The HTML report of a sweep: per-parameter charts, the Pareto front and all trials."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from markupsafe import Markup

from fedkd.app.report.charts.html import Mark, StripChart, StripRow
from fedkd.app.report.charts.scatter import Point, draw_scatter
from fedkd.app.report.charts.svg import BLUE, GREY
from fedkd.app.report.formatting import format_interval, join_words, shorten
from fedkd.app.report.layout import SvgFigure, render_page, write_page
from fedkd.app.report.results import load_results
from fedkd.app.report.sections.leakage import describe_leakage
from fedkd.app.sweep.points import SweepFile, short_keys, to_toml
from fedkd.app.sweep.results import SweepResults
from fedkd.app.sweep.summary import describe_sweep, shareable_command

MAX_VALUES = 12  # Numeric parameters with more distinct values get a scatter plot.
_MAX_VALUE_LENGTH = 70
LOG_SCALE_RATIO = 20  # Parameters that span a larger ratio get a logarithmic axis.


def write_sweep_page(results: SweepResults, source: SweepFile) -> Path:
    """Write ``report.html`` to the sweep directory and its parent, and return the first path."""
    best = load_results(results.trials[results.ranking[0]].trial.scenario.folder())
    titles = short_keys(results.keys)
    scatter_keys = [key for key in results.keys if _needs_scatter(results, key)]
    strips = [key for key in results.keys if key not in scatter_keys]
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
        strips=[(titles[key], _compare_values(results, key)) for key in strips],
        scatter=_draw_parameters(results, scatter_keys) if scatter_keys else None,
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


def _needs_scatter(results: SweepResults, key: str) -> bool:
    values = [evaluated.trial.params[key] for evaluated in results.trials]
    return _are_numbers(values) and len(set(values)) > MAX_VALUES


def _are_numbers(values: Sequence[object]) -> bool:
    return all(isinstance(value, int | float) for value in values)


def _compare_values(results: SweepResults, key: str) -> StripChart:
    """Chart the objective of the trials, grouped by the value of one parameter."""
    objective = results.metrics[results.objective]
    values = [evaluated.trial.params[key] for evaluated in results.trials]
    if _are_numbers(values):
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


def _draw_parameters(results: SweepResults, keys: Sequence[str]) -> SvgFigure:
    """Plot the objective against each of the given numeric parameters."""
    titles = short_keys(results.keys)
    objective = results.metrics[results.objective]
    panels = []
    for key in keys:
        xs = {n: float(results.trials[n].trial.params[key]) for n in results.ranking}
        points = [_point(results, index, x, index == results.ranking[0]) for index, x in xs.items()]
        log_x = min(xs.values()) > 0 and max(xs.values()) > LOG_SCALE_RATIO * min(xs.values())
        name = f"axis-{results.keys.index(key)}"
        panels.append(draw_scatter(name, points, titles[key], objective.heading, log_x=log_x))
    return SvgFigure(
        "Trials that completed all seeds, labeled by number. The best trial is filled.",
        "".join(panels),
    )


def _draw_pareto_front(results: SweepResults) -> SvgFigure:
    """Plot the objective against the trade-off metric, highlighting Pareto-optimal trials."""
    score, cost = results.compared_metrics.values()
    if not results.varies(results.cost_metric):
        _, *costs = results.metrics.values()
        names = join_words(metric.noun or metric.title for metric in costs)
        return SvgFigure(f"There is no trade-off to show: the trials do not differ in {names}.")
    points = []
    for index in results.ranking:
        x = results.mean(index, results.cost_metric)
        if x is not None:
            points.append(_point(results, index, x, index in results.pareto_front))
    return SvgFigure(
        "Trials are numbered as in the table below. Filled points are Pareto-optimal.",
        draw_scatter("frontier", points, cost.heading, score.heading),
    )


def _point(results: SweepResults, index: int, x: float, filled: bool) -> Point:
    score = results.get_stats(index, results.objective).interval
    assert score is not None  # Ranked trials always have the objective.
    return Point(
        str(index + 1),
        x,
        score.mean,
        tooltip=f"{results.trials[index].trial.name}: {format_interval(score)}",
        color=BLUE if filled else GREY,
        filled=filled,
    )
