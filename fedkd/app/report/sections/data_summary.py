"""The federated data summary: what the clients' summed statistics say about their data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays
from fedkd.app.report.charts.clients import class_colors
from fedkd.app.report.charts.html import BarChart, LegendEntry, Segment
from fedkd.app.report.formatting import shorten
from fedkd.app.report.parts import render_template
from fedkd.app.report.results import SeedResult
from fedkd.data.schema.common_values import hide_rare_values
from fedkd.errors import ReleaseError
from fedkd.generators import ColumnSummary, Generator, TableGenerator, load_generator
from fedkd.generators.columns import OTHER
from fedkd.transport.ground_cost import LabelSpace

MAX_CLASSES = 30  # in the chart of the class balance
MAX_COLORS = 10  # With more classes, histograms are not divided by class.
MAX_HISTOGRAMS = 36
MAX_CATEGORIES = 8
MAX_NAME_LENGTH = 40


@dataclass(frozen=True)
class Histogram:
    """A column's distribution. Each row of ``chart`` is a bin, drawn upright, or a category."""

    name: str
    is_ordered: bool
    chart: BarChart
    missing_rate: float


def data_summary_section(result: SeedResult, labels: LabelSpace | None) -> str:
    """Render the section from the generator alone, or return "" if the run fitted none."""
    folder = result.folder
    if labels is None or not folder.generator.is_file():
        return ""
    try:
        generator = load_generator(folder.generator.read_bytes())
    except ReleaseError:
        return ""
    totals = [read_arrays(file) for file in folder.statistic("*").parent.glob("*.npz")]
    if not (totals and generator.has_classifier):
        return ""
    columns = generator.summarize() if isinstance(generator, TableGenerator) else []
    common = folder.read_manifest().common_values
    columns = [_hide_rare_categories(column, common) for column in columns]
    prior = generator.class_counts / generator.class_counts.sum()
    colors = zip(class_colors(labels), labels.names, strict=True)
    legend = [LegendEntry(*pair) for pair in colors] if len(prior) <= MAX_COLORS else []
    return render_template(
        "sections/data_summary.html",
        seed=result.seed,
        holds_out=result.has_anchored_rounds and not result.is_refit,
        is_noisy=any(float(total["_stddev"]) > 0 for total in totals),
        num_clients=min(len(total["_clients"]) for total in totals),
        num_samples=min(int(total["_num_samples"]) for total in totals),
        balance=draw_class_balance(generator, labels),
        colors=legend,
        histograms=[draw_histogram(column, prior, legend) for column in columns[:MAX_HISTOGRAMS]],
        columns=[_describe_column(column, prior) for column in columns],
    )


def _hide_rare_categories(
    column: ColumnSummary, common: Mapping[str, Sequence[str]]
) -> ColumnSummary:
    if column.is_ordered:
        return column
    shown = [OTHER, *common.get(column.name, ())]
    return replace(column, cells=hide_rare_values(column.cells, shown))


def draw_class_balance(generator: Generator, labels: LabelSpace) -> BarChart:
    """Chart the estimated size of each class, or of the largest and smallest of many."""
    counts = generator.class_counts
    shown = np.arange(len(counts))
    caption = ""
    if len(counts) > MAX_CLASSES:
        half = MAX_CLASSES // 2
        shown = np.delete(np.argsort(-counts, kind="stable"), np.s_[half:-half])
        caption = f"Showing the {half} largest and the {half} smallest of {len(counts)} classes."
    colors = class_colors(labels)
    rows = tuple(
        (
            labels.names[index],
            (Segment(counts[index], colors[index]),),
            f"{counts[index]:,.0f} ({counts[index] / counts.sum():.1%})",
        )
        for index in shown
    )
    return BarChart(rows, caption)


def draw_histogram(
    column: ColumnSummary, prior: Float64Array, legend: Sequence[LegendEntry]
) -> Histogram:
    """Chart the fraction of all samples in each bin, or in the most frequent categories.

    Args:
        column: The column's distribution within each class.
        prior: The fraction of samples in each class, shape (num_classes,).
        legend: The color of each class, or nothing to draw undivided bars.
    """
    joint = prior[:, None] * column.probs
    fractions = joint.sum(axis=0)
    shown = np.arange(len(fractions))
    caption = ""
    if not column.is_ordered:
        shown = np.argsort(-fractions, kind="stable")[:MAX_CATEGORIES]
        if len(shown) < len(fractions):
            caption = f"The {len(shown)} most frequent of {len(fractions):,} categories."

    def segments(cell: int) -> tuple[Segment, ...]:
        if not legend:
            return (Segment(fractions[cell], tooltip=f"{fractions[cell]:.1%}"),)
        return tuple(
            Segment(size, entry.css_class, f"{size:.1%} with class {entry.text}")
            for size, entry in zip(joint[:, cell], legend, strict=True)
        )

    rows = tuple(
        (shorten(column.cells[cell], MAX_NAME_LENGTH), segments(cell), f"{fractions[cell]:.1%}")
        for cell in shown.tolist()
    )
    return Histogram(column.name, column.is_ordered, BarChart(rows, caption), column.missing_rate)


def _describe_column(column: ColumnSummary, prior: Float64Array) -> tuple[str, str, str]:
    """Return a column's name, its median bin or most frequent category, and its missing rate."""
    fractions = prior @ column.probs
    median = np.searchsorted(np.cumsum(fractions), fractions.sum() / 2)
    typical = column.cells[median if column.is_ordered else fractions.argmax()]
    return column.name, typical if fractions.any() else "–", f"{column.missing_rate:.1%}"
