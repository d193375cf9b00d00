"""Plot the main results for the README and the benchmark page."""

from __future__ import annotations

import hashlib
from statistics import fmean

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.quality.full import tables
from benchmarks.quality.full.cases import CASES, LABEL_SKEW, NATURAL, is_planned
from benchmarks.quality.full.records import Results

PLOT = tables.PAGE.parent / "assets" / "benchmark.svg"
TITLE = "Test scores on real sites (top) and with ten non-IID clients. Each dot is a seed."
TEAL, PURPLE, ORANGE, GRAY = "#00796b", "#8e7cc3", "#e69f00", "#999999"
COLORS = {
    tables.LOCAL: GRAY,
    tables.AVERAGING: PURPLE,
    tables.STATISTICS: PURPLE,
    tables.KNOT: TEAL,
    tables.PUBLIC: TEAL,
    tables.FEDAVG: ORANGE,
    tables.XGBOOST: ORANGE,
    tables.POOLED: GRAY,
}
STYLE = {
    "font.size": 9,
    "svg.hashsalt": "fedkd",  # makes the file reproducible
    "axes.spines.top": False,
    "axes.spines.right": False,
}
METRICS = dict.fromkeys(NATURAL, "auroc") | dict.fromkeys(LABEL_SKEW, "accuracy")


def plotted_hash(results: Results) -> str:
    """Hash the plotted results. The plot stores it, so that a test can detect a stale one."""
    values = [row.values(results, *panel) for panel in METRICS.items() for row in COLORS]
    return hashlib.sha256(repr(values).encode()).hexdigest()


def write_plot(results: Results) -> None:
    """Draw one panel per case."""
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(9.5, 6.6), layout="constrained")
        figure.suptitle(TITLE)
        for ax, case in zip(figure.subplots(3, 3).ravel(), METRICS, strict=True):
            _draw(ax, results, case)
        metadata = {"Date": None, "Title": TITLE, "Identifier": plotted_hash(results)}
        figure.savefig(PLOT, metadata=metadata)


def _draw(ax: Axes, results: Results, case: str) -> None:
    metric = METRICS[case]
    beside = {"transform": ax.get_yaxis_transform(), "va": "center", "size": 8}
    for position, (row, color) in enumerate(COLORS.items()):
        values = list(row.values(results, case, metric).values())
        if values:
            ax.plot(values, [position] * len(values), "o", color=color, alpha=0.7, markersize=5)
            weight = "bold" if row is tables.KNOT else "normal"
            ax.text(1.02, position, f"{fmean(values):.3f}", weight=weight, **beside)
        elif is_planned(case, row.run):
            ax.text(0.02, position, "not measured", color=GRAY, **beside)
    dataset = CASES[case].title.removesuffix(" (AUROC)")
    ax.set_title(f"{dataset} ({'AUROC' if metric == 'auroc' else metric})", size=9)
    ax.set_ylim(len(COLORS) - 0.4, -0.6)
    ax.set_yticks(range(len(COLORS)), [row.title for row in COLORS])
    ax.locator_params(axis="x", nbins=4)
    ax.grid(axis="y", color="#eeeeee")
    ax.tick_params(left=False, labelleft=ax.get_subplotspec().is_first_col())
