"""The page of a sweep: a picture for each key, what is weighed against what, and every setting."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from markupsafe import Markup

from fedkd.report.charts.html import Mark, StripChart, StripRow
from fedkd.report.charts.scatter import Point, draw_scatter
from fedkd.report.charts.svg import BLUE, GREY
from fedkd.report.formatting import format_interval, join_words, shorten
from fedkd.report.layout import SvgFigure, render_page, write_page
from fedkd.report.results import load_results
from fedkd.report.sections.leakage import describe_leakage
from fedkd.sweep.points import SweepFile, short_keys, to_toml
from fedkd.sweep.privacy import privacy_section
from fedkd.sweep.results import SweepResults
from fedkd.sweep.summary import best_trial_command, describe_sweep

MAX_VALUES = 12  # of a key that have a row each; more numbers are drawn in a plane
_LONGEST_VALUE = 70
LOG_SCALE_RATIO = 20  # numbers that differ by more than this factor stand on a logarithmic axis


def write_sweep_page(results: SweepResults, source: SweepFile) -> Path:
    """Write ``report.html`` in the sweep's folder, and a copy above it; return the page."""
    best = load_results(results.trials[results.ranking[0]].trial.scenario.folder())
    titles = short_keys(results.keys)
    planes = [key for key in results.keys if _needs_plane(results, key)]
    strips = [key for key in results.keys if key not in planes]
    page = render_page(
        "pages/sweep.html",
        best,
        title=results.scenario,
        kind="sweep",
        lead=describe_sweep(results),
        leakage=describe_leakage(best),
        facts=_facts(results),
        command=best_trial_command(results, source),
        strips=[(titles[key], _compare_values(results, key)) for key in strips],
        planes=_draw_planes(results, planes) if planes else None,
        frontier=_draw_frontier(results),
        privacy=privacy_section(results),
        header=_header(results),
        rows=_rows(results),
        text_columns=1 + len(results.keys),
        pruned=any(0 < len(own.result.seeds) < len(results.seeds) for own in results.trials),
        faults=[
            (measured.trial.name, measured.result.error)
            for measured in results.trials
            if measured.result.error
        ],
    )
    return write_page(results.folder, page)


def _facts(results: SweepResults) -> list[tuple[str, str]]:
    """Return what is said in short below the lead."""
    runs = sum(len(measured.result.seeds) for measured in results.trials)
    return [
        ("Settings", str(len(results.trials))),
        ("Seeds", str(len(results.seeds))),
        ("Runs", str(runs)),
        ("Student", results.method_names[results.method]),
        ("Chosen by", results.objective),
    ]


def _header(results: SweepResults) -> list[str]:
    titles = short_keys(results.keys)
    measures = (measure.heading for measure in results.compared_metrics.values())
    return ["Setting", *(titles[key] for key in results.keys), *measures, "Seeds"]


def _rows(results: SweepResults) -> list[list[str]]:
    """Return all settings as rows, the best first and those without a figure last."""
    ranking = results.ranking
    rest = [number for number in range(len(results.trials)) if number not in ranking]
    return [_row(results, number) for number in (*ranking, *rest)]


def _row(results: SweepResults, number: int) -> list[str]:
    point, outcome = results.trials[number].trial, results.trials[number].result
    page = point.scenario.folder() / "report.html"
    name = str(number + 1)
    if page.is_file():
        name = Markup('<a href="../{}/report.html">{}</a>').format(page.parent.name, name)
    figures = [
        format_interval(results.get_stats(number, name).interval, measure.decimals)
        for name, measure in results.compared_metrics.items()
    ]
    values = [to_toml(point.params[key]) for key in results.keys]
    return [name, *values, *figures, f"{len(outcome.seeds)} of {len(results.seeds)}"]


def _needs_plane(results: SweepResults, key: str) -> bool:
    """Whether a search drew too many numbers for a key to give each a row."""
    values = [measured.trial.params[key] for measured in results.trials]
    return _are_numbers(values) and len(set(values)) > MAX_VALUES


def _are_numbers(values: Sequence[object]) -> bool:
    return all(isinstance(value, int | float) for value in values)


def _compare_values(results: SweepResults, key: str) -> StripChart:
    """Return the best setting with each value of a key, and beside it all that have the value."""
    objective = results.metrics[results.objective]
    values = [measured.trial.params[key] for measured in results.trials]
    if _are_numbers(values):
        values.sort()
    settings: dict[str, list[int]] = {to_toml(value): [] for value in values}
    for number in results.ranking:
        settings[to_toml(results.trials[number].trial.params[key])].append(number)
    return StripChart(
        (objective.heading,),
        tuple(
            StripRow(shorten(text, _LONGEST_VALUE), (_marks(results, numbers),))
            for text, numbers in settings.items()
        ),
        "",
    )


def _marks(results: SweepResults, numbers: Sequence[int]) -> tuple[Mark, ...]:
    """Return the mark of the first of some settings; pale dots are the means of all of them."""
    if not numbers:
        return ()
    best, objective = numbers[0], results.objective
    interval = results.get_stats(best, objective).interval
    means = tuple(m for number in numbers if (m := results.mean(number, objective)) is not None)
    assert interval is not None  # or it had no place among the ranked
    text = f"{format_interval(interval)}, {results.trials[best].trial.name}"
    look = "blue" if best == results.ranking[0] else "grey"
    return (Mark(interval.mean, look, text, interval.bounds, means if len(means) > 1 else ()),)


def _draw_planes(results: SweepResults, keys: Sequence[str]) -> SvgFigure:
    """Draw the objective of every setting over the numbers that a search drew for some keys."""
    titles, objective = short_keys(results.keys), results.metrics[results.objective]
    panels = []
    for key in keys:
        across = {n: float(results.trials[n].trial.params[key]) for n in results.ranking}
        points = [
            _point(results, number, x, number == results.ranking[0]) for number, x in across.items()
        ]
        wide = min(across.values()) > 0 and max(across.values()) > LOG_SCALE_RATIO * min(
            across.values()
        )
        name = f"axis-{results.keys.index(key)}"
        panels.append(draw_scatter(name, points, titles[key], objective.heading, log_x=wide))
    return SvgFigure(
        "Every setting that was run with all seeds, by its number; filled is the best one.",
        "".join(panels),
    )


def _draw_frontier(results: SweepResults) -> SvgFigure:
    """Draw each setting by both measures; those are filled that no other one beats."""
    score, cost = results.compared_metrics.values()
    if not results.varies(results.cost_metric):
        _, *costs = results.metrics.values()
        names = join_words(measure.noun or measure.title for measure in costs)
        return SvgFigure(f"Settings do not differ in {names}, so there is nothing to weigh.")
    points = [
        _point(results, number, across, number in results.pareto_front)
        for number in results.ranking
        if (across := results.mean(number, results.cost_metric)) is not None
    ]
    return SvgFigure(
        "Numbers are those of the table. Filled are the settings that no other one beats in both "
        "measures.",
        draw_scatter("frontier", points, cost.heading, score.heading),
    )


def _point(results: SweepResults, number: int, across: float, filled: bool) -> Point:
    score = results.get_stats(number, results.objective).interval
    assert score is not None  # or it had no place among the ranked
    return Point(
        str(number + 1),
        across,
        score.mean,
        tooltip=f"{results.trials[number].trial.name}: {format_interval(score)}",
        color=BLUE if filled else GREY,
        filled=filled,
    )
