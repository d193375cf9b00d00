"""Plot the main results for the benchmark page."""

from __future__ import annotations

import hashlib
import math
from statistics import fmean

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.quality.full import tables
from benchmarks.quality.full.records import Results

PLOT = tables.PAGE.parent / "assets" / "benchmark.svg"
TITLE = "Test accuracy or AUROC, without public data. Each dot is a seed."
TEAL, PURPLE, ORANGE, GRAY = "#00796b", "#8e7cc3", "#e69f00", "#999999"
COLORS = dict(zip(tables.MAIN, (PURPLE, TEAL, TEAL, ORANGE, GRAY), strict=True))
STYLE = {
    "font.size": 9,
    "svg.hashsalt": "fedkd",  # makes the file reproducible
    "axes.spines.top": False,
    "axes.spines.right": False,
}
NUM_COLUMNS = 3
MIN_AXIS_RANGE = 0.05  # so that a negligible difference looks small


def plotted_hash(results: Results) -> str:
    """Hash the plotted results. The plot stores it, so that a test can detect a stale one."""
    values = [column.values(results, row) for row in tables.ROWS.values() for column in COLORS]
    return hashlib.sha256(repr(values).encode()).hexdigest()


def write_plot(results: Results) -> None:
    """Draw one panel per case."""
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(9.5, 7), layout="constrained")
        figure.suptitle(TITLE)
        num_rows = math.ceil(len(tables.ROWS) / NUM_COLUMNS)
        for index, row in enumerate(tables.ROWS.values(), 1):
            _draw(figure.add_subplot(num_rows, NUM_COLUMNS, index), results, row)
        metadata = {"Date": None, "Title": TITLE, "Identifier": plotted_hash(results)}
        figure.savefig(PLOT, metadata=metadata)


def widen_x_axis(ax: Axes) -> None:
    """Extend the horizontal axis on both sides until it spans ``MIN_AXIS_RANGE``."""
    low, high = ax.get_xlim()
    padding = max(0.0, MIN_AXIS_RANGE - (high - low)) / 2
    ax.set_xlim(low - padding, high + padding, auto=None)


def _draw(ax: Axes, results: Results, row: tables.Row) -> None:
    beside = {"transform": ax.get_yaxis_transform(), "va": "center", "size": 8}
    for position, (column, color) in enumerate(COLORS.items()):
        values = list(column.values(results, row).values())
        ax.plot(values, [position] * len(values), "o", color=color, alpha=0.7, markersize=5)
        weight = "bold" if column is tables.ROUNDS else "normal"
        ax.text(1.02, position, f"{fmean(values):.3f}" if values else "–", weight=weight, **beside)
    ax.set_title(row.title, size=9)
    ax.set_ylim(len(COLORS) - 0.4, -0.6)
    ax.set_yticks(range(len(COLORS)), [column.title for column in COLORS])
    ax.locator_params(axis="x", nbins=4)
    widen_x_axis(ax)  # last, since a new locator rescales the axis
    ax.grid(axis="y", color="#eeeeee")
    ax.tick_params(left=False, labelleft=ax.get_subplotspec().is_first_col())
