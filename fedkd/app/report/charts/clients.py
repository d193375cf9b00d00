"""Charts of the label geometry, the data partition and the duration of each stage."""

from collections.abc import Sequence
from statistics import fmean
from typing import TYPE_CHECKING

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.app.report.charts.html import BarChart, LegendEntry, Segment
from fedkd.app.report.charts.svg import (
    GRID_COLOR,
    PANEL_SIZE,
    annotate_points,
    draw_svg,
    tooltip_id,
)
from fedkd.app.report.layout import SvgFigure
from fedkd.results.formatting import shorten
from fedkd.results.seed_result import SeedResult
from fedkd.transport.ground_cost import LabelSpace

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_CLIENTS = 40
_MAX_IN_LEGEND = 30
_MAX_IN_PANEL = 12
# Matplotlib's "tab10", and even steps through its "viridis" as RGB. Importing it would be slow.
_QUALITATIVE = (
    *("#1f77b4", "#ff7f0e", "#2ca02c", "#d62728", "#9467bd"),
    *("#8c564b", "#e377c2", "#7f7f7f", "#bcbd22", "#17becf"),
)
_SEQUENTIAL = np.array(
    [(72, 23, 105), (56, 88, 140), (33, 145, 140), (84, 197, 104), (216, 226, 25)]
)


def has_equal_costs(labels: LabelSpace) -> bool:
    """Return whether all errors cost the same, so that the ground cost says nothing."""
    costs = labels.cost[~np.eye(len(labels.names), dtype=bool)]
    return costs.size == 0 or bool(np.ptp(costs) <= 1e-9 * max(1.0, float(costs.max())))


def project_labels(labels: LabelSpace) -> tuple[Float64Array, str] | None:
    """Return the class coordinates if they are 1-D or 2-D, or else embed the ground cost in 2-D.

    The embedding is classical multidimensional scaling (Torgerson, 1952). The result is None if the
    cost is uniform, since a plot would suggest structure that does not exist. Otherwise it is the
    positions and a description of their origin.
    """
    if labels.coordinates is not None and labels.coordinates.shape[1] <= 2:
        return labels.coordinates, "the class coordinates"
    if has_equal_costs(labels):
        return None
    squared = ((labels.cost + labels.cost.T) / 2) ** 2
    centered = squared - squared.mean(axis=0) - squared.mean(axis=1)[:, None] + squared.mean()
    values, vectors = np.linalg.eigh(-centered / 2)
    top = np.argsort(values)[::-1][:2]
    variances = np.maximum(values[top], 0)
    explained = variances.sum() / np.abs(values).sum()
    origin = f"classical MDS of the ground cost ({100 * explained:.0f} % explained variance)"
    return vectors[:, top] * np.sqrt(variances), origin


def draw_labels(labels: LabelSpace) -> SvgFigure | None:
    """Plot the classes in the partition chart's colors, or return None if they are equidistant."""
    projection = project_labels(labels)
    if projection is None:
        return None
    points, origin = projection
    is_1d = points.shape[1] == 1
    x = points[:, 0]
    y = np.zeros_like(x) if is_1d else points[:, 1]

    def draw(figure: Figure) -> None:
        panel = figure.subplots()
        if is_1d:
            panel.axhline(0, color=GRID_COLOR, lw=1)
            panel.set_ylim(-1, 1)
            panel.set_yticks([])
            panel.spines["left"].set_visible(False)
        else:
            panel.axhline(0, color=GRID_COLOR, lw=0.6)
            panel.axvline(0, color=GRID_COLOR, lw=0.6)
            panel.set_aspect("equal", adjustable="datalim")
        for index, color in enumerate(class_colors(labels)):
            name = labels.names[index]
            panel.scatter(x[index], y[index], s=46, color=color, zorder=3, gid=tooltip_id(name))
        panel.margins(0.14)
        panel.locator_params(nbins=5)
        annotate_points(
            panel, np.column_stack([x, y]), [shorten(name, 22) for name in labels.names]
        )

    many = len(labels.names) > _MAX_IN_PANEL
    hint = " Hover over a point to see its name." if many else ""
    width, height = (2 * PANEL_SIZE, 5.2) if many else (PANEL_SIZE, 3.2)
    size = (width, 1.5 if is_1d else height)
    return SvgFigure(
        f"Label geometry ({labels.geometry}), plotted from {origin}.{hint}",
        draw_svg("geometry", "Label geometry", size, draw),
    )


def draw_partition(result: SeedResult, labels: LabelSpace) -> BarChart | None:
    """Chart each client's class distribution and the size of the transfer set, if known."""
    counts = {
        name: client["label_counts"]
        for name, client in result.clients.items()
        if client.get("label_counts")
    }
    if {len(c) for c in counts.values()} != {len(labels.names)}:
        return None
    caption = f"Private training samples per site and class (seed {result.seed})."
    if len(counts) > MAX_CLIENTS:
        caption += f" Showing the {MAX_CLIENTS} largest of {len(counts)} sites."
    largest = sorted(counts, key=lambda name: -sum(counts[name]))[:MAX_CLIENTS]
    colors = list(zip(labels.names, class_colors(labels), strict=True))

    def segments(class_counts: Sequence[int]) -> tuple[Segment, ...]:
        return tuple(
            Segment(count, color, f"{count:,} samples of {label}")
            for count, (label, color) in zip(class_counts, colors, strict=True)
        )

    rows = [(name, segments(c), f"{sum(c):,}") for name, c in counts.items() if name in largest]
    transfer = result.num_transfer
    if transfer and result.is_synthetic:
        caption += f" The transfer set has {transfer:,} synthetic samples."
    elif transfer:
        transfer -= result.num_augmented
        if result.num_augmented:
            caption += f" Augmentation adds {result.num_augmented:,} transfer samples."
        rows.append(("transfer set (public)", (Segment(transfer, "var(--grey)"),), f"{transfer:,}"))
    legend = tuple(LegendEntry(color, label) for label, color in colors)
    return BarChart(tuple(rows), caption, legend if len(legend) <= _MAX_IN_LEGEND else ())


def draw_stage_times(results: Sequence[SeedResult]) -> BarChart:
    """Chart the mean duration of each stage, with the range over seeds as a tooltip."""
    stages = dict.fromkeys(stage for result in results for stage in result.seconds)
    rows = []
    for stage in stages:
        seconds = [result.seconds[stage] for result in results if stage in result.seconds]
        span = f"{min(seconds):.1f} to {max(seconds):.1f} s" if len(seconds) > 1 else ""
        rows.append((stage, (Segment(fmean(seconds), tooltip=span),), f"{fmean(seconds):.1f} s"))
    return BarChart(tuple(rows), "Means over the seeds." if len(results) > 1 else "")


def class_colors(labels: LabelSpace) -> list[str]:
    """Use a sequential colormap for ordinal or numerous classes, and a qualitative one if not."""
    count = len(labels.names)
    points = labels.coordinates
    order = np.arange(count)
    if points is not None and points.shape[1] == 1:
        order = np.argsort(np.argsort(points[:, 0]))
    elif count <= len(_QUALITATIVE):
        return list(_QUALITATIVE[:count])
    stops = np.linspace(0, max(1, count - 1), len(_SEQUENTIAL))
    channels = [np.interp(order, stops, channel).round().astype(int) for channel in _SEQUENTIAL.T]
    return [f"#{r:02x}{g:02x}{b:02x}" for r, g, b in zip(*channels, strict=True)]
