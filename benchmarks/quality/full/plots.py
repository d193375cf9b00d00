"""Plot the main results for the benchmark page."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.quality.full import tables
from benchmarks.quality.full.records import Results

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
PANEL_HEIGHT = 1.75  # inches
MIN_AXIS_RANGE = 0.05  # so that a negligible difference looks small


class Plot(NamedTuple):
    """A figure with one panel for each row of a table, and in it one line for each column."""

    file: Path
    title: str
    rows: Sequence[tables.Row]
    columns: Sequence[tables.Column]


ASSETS = tables.PAGE.parent / "assets"
PLOTS = (
    Plot(
        ASSETS / "benchmark.svg",
        "Test accuracy or AUROC, without public data. Each dot is a seed.",
        list(tables.ROWS.values()),
        tables.MAIN,
    ),
    Plot(
        ASSETS / "shapes.svg",
        "Test accuracy or AUROC, on tables of other shapes. Each dot is a seed.",
        tables.SHAPE_ROWS,
        tables.SHAPE_COLUMNS,
    ),
)


def plotted_hash(plot: Plot, results: Results) -> str:
    """Hash the plotted results. The plot stores it, so that a test can detect a stale one."""
    values = [column.values(results, row) for row in plot.rows for column in plot.columns]
    return hashlib.sha256(repr(values).encode()).hexdigest()


def write_plot(plot: Plot, results: Results) -> None:
    """Draw one panel per case."""
    num_rows = math.ceil(len(plot.rows) / NUM_COLUMNS)
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(9.5, PANEL_HEIGHT * num_rows), layout="constrained")
        figure.suptitle(plot.title)
        for index, row in enumerate(plot.rows, 1):
            _draw(figure.add_subplot(num_rows, NUM_COLUMNS, index), results, row, plot.columns)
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
