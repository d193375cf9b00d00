"""How the student improves with more rows and a larger budget, against a trusted curator."""

import hashlib
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean

import matplotlib as mpl
import pandas as pd
from matplotlib.figure import Figure

from benchmarks.baselines.alone import score_baselines
from benchmarks.evidence import Record, grid
from benchmarks.experiment import (
    ALONE,
    FEDKD,
    POOLED_ALONE,
    Column,
    Experiment,
    Results,
    Row,
    scores_table,
)
from benchmarks.suite.cases import SEEDS
from benchmarks.suite.federations import deal, fit_and_score, read_table

PLOT = Path(__file__).parents[2] / "docs" / "assets" / "growth.svg"
SIZES = (50, 200, 1000, 10_000, 40_000)
NUM_SITES = 4
NUM_ASIDE = 2000  # which tune the curator
NUM_TEST = 10_000
ROWS = [Row(f"{size:,} rows", (f"fielding/{size}",)) for size in SIZES]
COLUMNS = (
    ALONE,
    FEDKD,
    POOLED_ALONE,
    Column("fedkd, ε = 8", "fedkd/8"),
    Column("Curator, ε = 8", "curator/8"),
    Column("fedkd, ε = 1", "fedkd/1"),
    Column("Curator, ε = 1", "curator/1"),
)
# A student and its baseline share the color of their budget.
LINES = (("black", ":"), *product(("#00796b", "#8e7cc3", "#e69f00"), ("o-", "--")))
STYLE = {
    "font.size": 9,
    "svg.hashsalt": "fedkd",  # makes the file reproducible
    "axes.spines.top": False,
    "axes.spines.right": False,
}


def measure(case: str, run: str, seed: int) -> Record:
    """Score one run on some rows of a numeric table. A run under DP ends with its ε."""
    name, size = case.split("/")
    rows = read_table(name, seed)
    train = rows[: int(size)]
    data = deal(train, rows[-NUM_TEST:], NUM_SITES)
    model, _, epsilon = run.partition("/")
    if model == "baselines":
        return score_baselines(data)
    if model == "curator":
        from benchmarks.baselines.curator import score_curator  # noqa: PLC0415 (needs Opacus)

        aside = deal(train, rows[:-NUM_TEST][-NUM_ASIDE:], NUM_SITES).test
        return score_curator(data, aside, float(epsilon), seed)
    if not epsilon:
        return fit_and_score(data, seed)
    return fit_and_score(data, seed, epsilon=float(epsilon), schema=_ranges(rows))


def _ranges(rows: pd.DataFrame) -> Record:
    """Return a schema that has only each column's range, which counts as public."""
    fields = [
        {
            "name": name,
            "type": "number",
            "constraints": {"minimum": float(column.min()), "maximum": float(column.max())},
        }
        for name, column in rows.drop(columns="label").items()
    ]
    return {"fields": fields}


def plotted_hash(results: Results) -> str:
    """Hash the plotted results. The plot stores it, so that a test can detect a stale one."""
    values = [column.values(results, row) for row in ROWS for column in COLUMNS]
    return hashlib.sha256(repr(values).encode()).hexdigest()


def write_plot(results: Results) -> None:
    """Draw each column's mean and range over the seeds against the number of rows."""
    metrics = {"accuracy": "Test accuracy ↑", "nll": "Test log loss ↓"}
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(9.5, 3.7), layout="constrained")
        for ax, (metric, title) in zip(figure.subplots(1, 2), metrics.items(), strict=True):
            for column, (color, style) in zip(COLUMNS, LINES, strict=True):
                seeds = [column.values(results, row._replace(metric=metric)) for row in ROWS]
                low, mean, high = (list(map(reduce, seeds)) for reduce in (min, fmean, max))
                ax.plot(SIZES, mean, style, color=color, markersize=4, label=column.title)
                ax.fill_between(SIZES, low, high, color=color, alpha=0.15, linewidth=0)
            ax.set(xscale="log", xlabel="Rows at all four sites together", ylabel=title)
            ax.set_xticks(SIZES, [f"{size:,}" for size in SIZES])
            ax.minorticks_off()
            ax.grid(axis="y", color="#eeeeee")
        legend = ax.get_legend_handles_labels()
        figure.legend(*legend, frameon=False, loc="outside lower center", ncols=len(LINES))
        figure.savefig(PLOT, metadata={"Date": None, "Identifier": plotted_hash(results)})


def _figure(results: Results) -> str:
    """Return the link to the plot, whose caption is that of the plotted records."""
    plotted_hash(results)
    text = "Test accuracy and log loss against the number of rows, without DP and at ε = 8 and 1"
    return f"![{text}](assets/{PLOT.name})"


EXPERIMENT = Experiment(
    "growth",
    grid(
        seed=SEEDS,
        case=[row.cases[0] for row in ROWS],
        run=dict.fromkeys(column.run for column in COLUMNS),
    ),
    measure,
    {"growth": partial(scores_table, ROWS, COLUMNS, with_loss=True), "growth-figure": _figure},
    write_plot,
)
