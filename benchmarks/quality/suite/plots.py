"""Plot the non-IID results for the README and the benchmark page."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from pathlib import Path
from statistics import fmean

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.quality.suite.comparison import DATASETS, NUM_ROUNDS
from benchmarks.quality.suite.runs import RESULTS, load_records
from benchmarks.quality.suite.tables import TITLES, by_seed
from fedkd.metrics.intervals import confidence_interval

SETTING, NUM_COLUMNS = "non-iid", 4
TEAL, PURPLE, ORANGE, GRAY = "#00796b", "#8e7cc3", "#e69f00", "#999999"
FAMILIES = (
    ("No federation", GRAY, ("local-only", "centralized")),
    ("Predictions, 1 round", "#56b4e9", ("averaging",)),
    (f"Predictions, {NUM_ROUNDS} rounds", PURPLE, ("fedmd", "feddf", "ds-fl")),
    ("Predictions, 1 round,\nopen-set weights (fedkd)", TEAL, ("lelp", "knot")),
    ("Model weights, 50 rounds", ORANGE, ("fedavg", "fedprox")),
)
STYLE = {
    "font.size": 9,
    "svg.hashsalt": "fedkd",  # makes the file reproducible
    "axes.spines.top": False,
    "axes.spines.right": False,
}


def results_hash() -> str:
    """Hash the plotted results. Plots store it, so that a test can detect stale ones."""
    records = [load_records(RESULTS, name) for name in DATASETS]
    return hashlib.sha256(repr(records).encode()).hexdigest()


def write_plots(folder: Path) -> None:
    title = "Test accuracy with 10 non-IID clients"
    with mpl.rc_context(STYLE):
        _write(folder / "benchmark.svg", f"{title} (mean of 3 seeds, 95% interval)", _accuracy)
        _write(folder / "communication.svg", f"{title}, round by round", _communication)


def _write(file: Path, title: str, draw: Callable[[Axes, str], None]) -> None:
    """Draw one panel per dataset, followed by the legend."""
    names = [name for name in DATASETS if by_seed(name, SETTING, "knot")]
    num_rows = math.ceil((len(names) + 1) / NUM_COLUMNS)
    figure = Figure(figsize=(9.5, 2.6 * num_rows), layout="constrained")
    figure.suptitle(title)
    axes = figure.subplots(num_rows, NUM_COLUMNS).ravel()
    for ax, name in zip(axes, names, strict=False):
        ax.set_title(DATASETS[name].title)
        draw(ax, name)
    for ax in axes[len(names) :]:
        ax.set_axis_off()
    handles, labels = axes[0].get_legend_handles_labels()
    legend = dict(zip(labels, handles, strict=True))
    axes[-1].legend(legend.values(), legend, loc="center", frameon=False, fontsize=8)
    figure.savefig(file, metadata={"Date": None, "Title": title, "Identifier": results_hash()})


def _accuracy(ax: Axes, dataset: str) -> None:
    for label, color, methods in FAMILIES:
        for method in methods:
            row, values = list(TITLES).index(method), by_seed(dataset, SETTING, method).values()
            if not values:
                ax.text(0.02, row, "not measured", va="center", color=GRAY, size=8)
                continue
            interval = confidence_interval(list(values))
            ax.barh(row, interval.mean, color=color, label=label)
            ax.errorbar(interval.mean, row, xerr=interval.half_width, color="black", lw=0.8)
            weight = "bold" if method == "knot" else "normal"
            ax.text(1.03, row, f"{interval.mean:.3f}", va="center", size=8, weight=weight)
    ax.set(xlim=(0, 1), xticks=[0, 0.5, 1], ylim=(len(TITLES) - 0.4, -0.6))
    ax.set_yticks(range(len(TITLES)), TITLES.values())
    ax.tick_params(left=False, labelleft=ax.get_subplotspec().is_first_col())


def _communication(ax: Axes, dataset: str) -> None:
    """Plot accuracy against uploads, which have the same size in every round."""
    styles = {
        "knot": (TEAL, "o"),
        "fedavg": (ORANGE, "-"),
        "feddf": (PURPLE, ".-"),
        "ds-fl": (PURPLE, "x:"),
    }
    for method, (color, style) in styles.items():
        if uploads := by_seed(dataset, SETTING, method, "up"):
            curves = by_seed(dataset, SETTING, method, "accuracy" if method == "knot" else "curve")
            curve = np.atleast_1d(np.mean(list(curves.values()), axis=0))
            megabytes = np.linspace(0, fmean(uploads.values()) / 1e6, len(curve) + 1)[1:]
            ax.plot(megabytes, curve, style, color=color, label=TITLES[method])
    ax.set(xscale="log", xlabel="MB uploaded")
    ax.minorticks_off()
    ax.xaxis.set_major_formatter("{x:g}")
