"""Labels and clients as charts: where labels lie, who holds which rows, and time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import TypeVar

import matplotlib as mpl
import numpy as np
from matplotlib.colors import to_hex
from matplotlib.figure import Figure

from fedkd._utils.arrays import Float64Array
from fedkd.report.charts.html import BarChart, LegendEntry, Segment
from fedkd.report.charts.scatter import annotate_points
from fedkd.report.charts.svg import GRID_COLOR, PANEL_SIZE, draw_svg, tooltip_id
from fedkd.report.formatting import shorten
from fedkd.report.layout import SvgFigure
from fedkd.report.results import LabelGeometry, SeedResult

MAX_CLIENTS = 40
_MAX_IN_LEGEND, _MAX_IN_PANEL = 30, 12
Color = tuple[float, float, float]
PerClient = TypeVar("PerClient", bound=Sequence[float])


@dataclass(frozen=True)
class LabelProjection:
    """Where labels are drawn: ``points`` (labels, 1 or 2) and in words where they come from."""

    points: Float64Array
    origin: str


def project_labels(labels: LabelGeometry) -> LabelProjection | None:
    """Return the labels' own coordinates where these are 1-d or 2-d, else a map of their cost.

    The map is classical multidimensional scaling (Torgerson 1952) of the ground cost. None where
    every pair of labels costs the same, since a map would show an order that is not there.
    """
    if labels.coordinates is not None and labels.coordinates.shape[1] <= 2:
        return LabelProjection(labels.coordinates, "the labels' own coordinates")
    off = labels.cost[~np.eye(len(labels.names), dtype=bool)]
    if off.size == 0 or np.ptp(off) <= 1e-9 * max(1.0, float(off.max())):
        return None
    squared = ((labels.cost + labels.cost.T) / 2) ** 2
    centred = squared - squared.mean(axis=0) - squared.mean(axis=1)[:, None] + squared.mean()
    values, vectors = np.linalg.eigh(-centred / 2)
    top = np.argsort(values)[::-1][:2]
    spreads = np.maximum(values[top], 0)
    share = spreads.sum() / np.abs(values).sum()
    return LabelProjection(
        vectors[:, top] * np.sqrt(spreads),
        f"classical scaling of the ground cost, {100 * share:.0f} % of its spread in this plane",
    )


def draw_labels(labels: LabelGeometry | None) -> SvgFigure:
    """Draw the labels on their line or in their plane, colored as in the partition."""
    if labels is None:
        return SvgFigure("Label geometry is left out: no seed folder has labels.json.")
    plane = project_labels(labels)
    if plane is None:
        return SvgFigure(
            f"Label geometry ({labels.geometry}) is left out: every two labels cost the same, so "
            "the ground cost carries no semantics."
        )
    line = plane.points.shape[1] == 1
    x = plane.points[:, 0]
    y = np.zeros_like(x) if line else plane.points[:, 1]

    def draw(figure: Figure) -> None:
        panel = figure.subplots()
        if line:
            panel.axhline(0, color=GRID_COLOR, lw=1)
            panel.set_ylim(-1, 1)
            panel.set_yticks([])
            panel.spines["left"].set_visible(False)
        else:
            panel.axhline(0, color=GRID_COLOR, lw=0.6)
            panel.axvline(0, color=GRID_COLOR, lw=0.6)
            panel.set_aspect("equal", adjustable="datalim")
        for index, color in enumerate(_label_colors(labels)):
            name = labels.names[index]
            panel.scatter(x[index], y[index], s=46, color=color, zorder=3, gid=tooltip_id(name))
        panel.margins(0.14)
        panel.locator_params(nbins=5)
        annotate_points(
            panel, np.column_stack([x, y]), [shorten(name, 22) for name in labels.names]
        )

    many = len(labels.names) > _MAX_IN_PANEL
    hidden = " Where names have no room, a pointer reads them." if many else ""
    return SvgFigure(
        f"Where the labels lie: {plane.origin}. Geometry of the cost: {labels.geometry}.{hidden}",
        draw_svg(
            "geometry",
            "Where the labels lie",
            (PANEL_SIZE if not many else 2 * PANEL_SIZE, 1.5 if line else 3.2 if not many else 5.2),
            draw,
        ),
    )


def draw_partition(result: SeedResult, labels: LabelGeometry | None) -> BarChart:
    """Return each client's private rows stacked by label, and the unlabeled transfer set."""
    counts = {
        name: client["label_counts"]
        for name, client in result.clients.items()
        if client.get("label_counts")
    }
    if labels is None or not counts or {len(c) for c in counts.values()} != {len(labels.names)}:
        missing = "labels.json" if labels is None else "label counts of clients"
        return BarChart((), f"The partition is left out: the run has no {missing}.")
    counts, cut = _largest(counts)
    named = list(zip(labels.names, map(to_hex, _label_colors(labels)), strict=True))

    def segments(rows: Sequence[int]) -> tuple[Segment, ...]:
        return tuple(
            Segment(count, color, f"{count:,} rows of {label}")
            for count, (label, color) in zip(rows, named, strict=True)
        )

    rows = [(name, segments(own), f"{sum(own):,}") for name, own in counts.items()]
    transfer = result.num_transfer
    if transfer is not None:
        rows.append(("transfer set (public)", (Segment(transfer, "var(--grey)"),), f"{transfer:,}"))
    unknown = " The run does not say how large its transfer set is." if transfer is None else ""
    few = len(named) <= _MAX_IN_LEGEND
    return BarChart(
        tuple(rows),
        f"Private training rows of each client by label, as dealt with seed {result.seed}."
        f"{cut}{unknown}",
        tuple(LegendEntry(color, label) for label, color in named) if few else (),
    )


def draw_stage_times(results: Sequence[SeedResult]) -> BarChart:
    """Return the mean seconds of each stage; the range over seeds is told to a pointer."""
    stages = dict.fromkeys(stage for result in results for stage in result.seconds)
    if not stages:
        return BarChart((), "Time is left out: the run measured none.")
    rows = []
    for stage in stages:
        seconds = [result.seconds[stage] for result in results if stage in result.seconds]
        told = f"{min(seconds):.1f} to {max(seconds):.1f} s" if len(seconds) > 1 else ""
        rows.append((stage, (Segment(fmean(seconds), tooltip=told),), f"{fmean(seconds):.1f} s"))
    return BarChart(tuple(rows), "Seconds of each stage, mean over seeds.")


def _label_colors(labels: LabelGeometry) -> list[Color]:
    """Return one color a label: along a scale where labels lie on a line or are many."""
    count = len(labels.names)
    points = labels.coordinates
    on_line = points is not None and points.shape[1] == 1
    if on_line or count > 10:
        order = np.arange(count)
        if points is not None and on_line:
            order = np.argsort(np.argsort(points[:, 0]))
        scale = mpl.colormaps["viridis"](0.06 + 0.88 * order / max(1, count - 1))
    else:
        scale = mpl.colormaps["tab10"](np.arange(count))
    return [(float(r), float(g), float(b)) for r, g, b, _ in scale]


def _largest(clients: dict[str, PerClient]) -> tuple[dict[str, PerClient], str]:
    """Return the clients with the largest totals, and a sentence where others are left out."""
    if len(clients) <= MAX_CLIENTS:
        return clients, ""
    largest = set(sorted(clients, key=lambda name: -sum(clients[name]))[:MAX_CLIENTS])
    shown = {name: values for name, values in clients.items() if name in largest}
    return shown, f" The {MAX_CLIENTS} largest of {len(clients)}."
