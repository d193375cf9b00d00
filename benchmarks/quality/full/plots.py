"""Plot the main results for the benchmark page."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Sequence
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.quality import site_counts
from benchmarks.quality.full import tables
from benchmarks.quality.full.records import Results
from benchmarks.quality.private_tables import CURVE_ROWS

TEAL, PURPLE, ORANGE, GRAY = "#00796b", "#8e7cc3", "#e69f00", "#999999"
COLORS = {
    tables.STATISTICS: PURPLE,
    tables.SITE_ON_ALL: PURPLE,
    tables.MEAN_OF_SITES: PURPLE,
    tables.ONE_ROUND: TEAL,
    tables.ROUNDS: TEAL,
    tables.FEDAVG: ORANGE,
    tables.POOLED: GRAY,
}
STYLE = {
    "font.size": 9,
    "svg.hashsalt": "fedkd",  # makes the file reproducible
    "axes.spines.top": False,
    "axes.spines.right": False,
}
NUM_COLUMNS = 3
WIDTH = 9.5  # inches
PANEL_HEIGHT = 1.75
MIN_AXIS_RANGE = 0.05  # so that a negligible difference looks small


class Plot(NamedTuple):
    """A figure of a table's rows and columns, with the function that draws them."""

    file: Path
    title: str
    rows: Sequence[tables.Row]
    columns: Sequence[tables.Column]
    draw: Callable[[Figure, Plot, Results], None]


def plotted_hash(plot: Plot, results: Results) -> str:
    """Hash the plotted results. The plot stores it, so that a test can detect a stale one."""
    values = [column.values(results, row) for row in plot.rows for column in plot.columns]
    return hashlib.sha256(repr(values).encode()).hexdigest()


def write_plot(plot: Plot, results: Results) -> None:
    """Draw a plot, and save it with the hash of its results."""
    with mpl.rc_context(STYLE):
        figure = Figure(layout="constrained")
        figure.suptitle(plot.title)
        plot.draw(figure, plot, results)
        metadata = {"Date": None, "Title": plot.title, "Identifier": plotted_hash(plot, results)}
        figure.savefig(plot.file, metadata=metadata)


def widen_x_axis(ax: Axes) -> None:
    """Extend the horizontal axis on both sides until it spans ``MIN_AXIS_RANGE``."""
    low, high = ax.get_xlim()
    padding = max(0.0, MIN_AXIS_RANGE - (high - low)) / 2
    ax.set_xlim(low - padding, high + padding, auto=None)


def _draw(ax: Axes, results: Results, row: tables.Row, columns: Sequence[tables.Column]) -> None:
    beside = {"transform": ax.get_yaxis_transform(), "va": "center", "size": 8}
    for position, column in enumerate(columns):
        values = list(column.values(results, row).values())
        ax.plot(
            values, [position] * len(values), "o", color=COLORS[column], alpha=0.7, markersize=5
        )
        weight = "bold" if column is tables.ROUNDS else "normal"
        ax.text(1.02, position, f"{fmean(values):.3f}" if values else "–", weight=weight, **beside)
    ax.set_title(row.title, size=9)
    ax.set_ylim(len(columns) - 0.4, -0.6)
    ax.set_yticks(range(len(columns)), [column.title for column in columns])
    ax.locator_params(axis="x", nbins=4)
    widen_x_axis(ax)  # last, since a new locator rescales the axis
    ax.grid(axis="y", color="#eeeeee")
    ax.tick_params(left=False, labelleft=ax.get_subplotspec().is_first_col())


def _draw_panels(figure: Figure, plot: Plot, results: Results) -> None:
    """Draw one panel for each row, and in it one line of dots for each column."""
    num_rows = math.ceil(len(plot.rows) / NUM_COLUMNS)
    figure.set_size_inches(WIDTH, PANEL_HEIGHT * num_rows)
    for index, row in enumerate(plot.rows, 1):
        _draw(figure.add_subplot(num_rows, NUM_COLUMNS, index), results, row, plot.columns)


def _draw_band(
    ax: Axes, counts: Sequence[int], seeds: list[list[float]], style: str, color: str, label: str
) -> None:
    """Draw the mean and the range of each count's ``seeds``, on a logarithmic axis."""
    low, mean, high = ([reduce(each) for each in seeds] for reduce in (min, fmean, max))
    ax.plot(counts, mean, style, color=color, markersize=4, label=label)
    ax.fill_between(counts, low, high, color=color, alpha=0.15, linewidth=0)
    ax.set_xscale("log")
    ax.set_xticks(counts, [f"{count:,}" for count in counts])
    ax.minorticks_off()
    ax.grid(axis="y", color="#eeeeee")


def _draw_curves(figure: Figure, plot: Plot, results: Results) -> None:
    """Draw one panel for each dataset, and in it each column against the number of sites."""
    figure.set_size_inches(WIDTH, 2 * PANEL_HEIGHT)
    counts = site_counts.NUM_SITES
    for ax, (dataset, title) in zip(figure.subplots(1, 2), site_counts.TITLES.items(), strict=True):
        rows = [row for row in plot.rows if row.cases[0].startswith(dataset)]
        for column in plot.columns:
            seeds = [list(column.values(results, row).values()) for row in rows]
            _draw_band(ax, counts, seeds, "o-", COLORS[column], column.title)
        ax.set(title=title, xlabel="Number of sites", ylabel="Test accuracy")
        ax.legend(frameon=False, loc="lower left")


def _draw_growth(figure: Figure, plot: Plot, results: Results) -> None:
    """Draw each column against the rows. A student and its control share the budget's color."""
    figure.set_size_inches(WIDTH, 2.2 * PANEL_HEIGHT)
    lines = [("black", ":"), *product((TEAL, PURPLE, ORANGE), ("o-", "--"))]
    metrics = {"accuracy": "Test accuracy ↑", "nll": "Test log loss ↓"}
    for ax, (metric, title) in zip(figure.subplots(1, 2), metrics.items(), strict=True):
        rows = [row._replace(metric=metric) for row in plot.rows]
        for column, (color, style) in zip(plot.columns, lines, strict=True):
            seeds = [list(column.values(results, row).values()) for row in rows]
            _draw_band(ax, CURVE_ROWS, seeds, style, color, column.title)
        ax.set(xlabel="Rows at all four sites together", ylabel=title)
        labeled = [count for count in CURVE_ROWS if count not in (4000, 40_000)]  # would overlap
        ax.set_xticks(labeled, [f"{count:,}" for count in labeled])
    legend = ax.get_legend_handles_labels()
    figure.legend(*legend, frameon=False, loc="outside lower center", ncols=len(lines))


ASSETS = tables.PAGE.parent / "assets"
PLOTS = (
    Plot(
        ASSETS / "growth.svg",
        "More rows and a larger budget give a better student. Bands span three seeds.",
        tables.GROWTH_ROWS,
        tables.GROWTH_COLUMNS,
        _draw_growth,
    ),
    Plot(
        ASSETS / "benchmark.svg",
        "Test accuracy or AUROC, without public data. Each dot is a seed.",
        list(tables.ROWS.values()),
        tables.MAIN,
        _draw_panels,
    ),
    Plot(
        ASSETS / "shapes.svg",
        "Test accuracy or AUROC, on tables of other shapes. Each dot is a seed.",
        tables.SHAPE_ROWS,
        tables.SHAPE_COLUMNS,
        _draw_panels,
    ),
    Plot(
        ASSETS / "texts.svg",
        "Test accuracy, on texts of every shape. Each dot is a seed.",
        tables.TEXT_ROWS,
        tables.SHAPE_COLUMNS,
        _draw_panels,
    ),
    Plot(
        ASSETS / "site-counts.svg",
        "The same rows, split over more and more sites. Bands span three seeds.",
        tables.SITE_COUNT_ROWS,
        tables.SITE_COUNT_COLUMNS,
        _draw_curves,
    ),
)
