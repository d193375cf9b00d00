"""Scatter plots with non-overlapping point labels."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, LogLocator, NullLocator
from matplotlib.transforms import Bbox

from fedkd._utils.arrays import Float64Array
from fedkd.app.report.charts.svg import (
    BACKGROUND_COLOR,
    BLUE,
    PANEL_SIZE,
    draw_svg,
    tooltip_id,
)

_FONT_SIZE = 8.25  # In points; equals 11 pixels.
# Candidate label positions: offset in points, horizontal alignment, vertical alignment.
_LABEL_POSITIONS = (
    ((0, 7), "center", "bottom"),
    ((0, -7), "center", "top"),
    ((7, 0), "left", "center"),
    ((-7, 0), "right", "center"),
    ((7, 7), "left", "bottom"),
    ((-7, 7), "right", "bottom"),
    ((7, -7), "left", "top"),
    ((-7, -7), "right", "top"),
    ((0, 19), "center", "bottom"),
    ((0, -19), "center", "top"),
)
_MAX_DENSE_TICK_RATIO = 500  # Log axes that span a smaller ratio get two ticks per decade.
_MIN_SI_PREFIX_VALUE = 10_000


@dataclass(frozen=True)
class Point:
    """A labeled point."""

    name: str
    x: float
    y: float
    tooltip: str = ""
    color: str = BLUE
    filled: bool = True


def draw_scatter(
    name: str,
    points: Sequence[Point],
    x_title: str,
    y_title: str,
    *,
    log_x: bool = False,
) -> str:
    """Render a scatter plot as inline SVG.

    Args:
        name: Prefix for element IDs, unique within the page.
        points: The labeled points.
        x_title: Title of the x axis.
        y_title: Title of the y axis.
        log_x: Whether the x axis is logarithmic.
    """

    def draw(figure: Figure) -> None:
        ax = figure.subplots()
        ax.set(xlabel=x_title, ylabel=y_title)
        ax.grid()
        if log_x:
            values = [point.x for point in points if point.x]
            dense = bool(values) and max(values) < _MAX_DENSE_TICK_RATIO * min(values)
            ax.set_xscale("log")
            ax.xaxis.set_major_locator(LogLocator(subs=(1, 3) if dense else (1,)))
            ax.xaxis.set_major_formatter(lambda x, _: f"{x:g}")
            ax.xaxis.set_minor_locator(NullLocator())
        elif any(point.x >= _MIN_SI_PREFIX_VALUE for point in points):
            ax.xaxis.set_major_formatter(EngFormatter(sep=""))  # 40k, 2M
        for point in points:
            _draw_point(ax, point)
        ax.margins(0.09)
        positions = np.array([[point.x, point.y] for point in points]).reshape(-1, 2)
        annotate_points(ax, positions, [point.name for point in points])

    return draw_svg(name, f"{y_title} against {x_title}", (PANEL_SIZE, 3.2), draw)


def annotate_points(ax: Axes, positions: Float64Array, names: Sequence[str]) -> None:
    """Label the points at ``positions``, shape (num_points, 2), skipping labels that do not fit.

    Labels never overlap points or other labels, and overlap lines only as a last resort.
    """
    figure = ax.get_figure()
    assert isinstance(figure, Figure)
    figure.draw_without_rendering()  # Pixel positions are only valid after layout.
    dots = ax.transData.transform(positions) if len(positions) else positions
    occupied = [Bbox.from_extents(*(dot - 5), *(dot + 5)) for dot in dots]
    lines = [line.get_window_extent().padded(1) for line in ax.lines]
    frame = ax.get_window_extent()
    for index in np.argsort(positions[:, 0], kind="stable"):
        for avoided, (offset, ha, va) in product((lines, []), _LABEL_POSITIONS):
            text = ax.annotate(
                names[index],
                positions[index],
                xytext=offset,
                textcoords="offset points",
                ha=ha,
                va=va,
                size=_FONT_SIZE,
            )
            box = text.get_window_extent().padded(3)
            if (
                not box.count_overlaps([*occupied, *avoided])
                and frame.x0 <= box.x0
                and box.x1 <= frame.x1
                and box.y1 <= frame.y1
            ):
                occupied.append(box)
                break
            text.remove()


def _draw_point(ax: Axes, point: Point) -> None:
    color = point.color
    ax.scatter(
        point.x,
        point.y,
        s=38,
        marker="o",
        lw=1.4,
        zorder=3,
        color=color if point.filled else BACKGROUND_COLOR,
        edgecolor=color,
        gid=tooltip_id(point.tooltip or point.name),
    )
