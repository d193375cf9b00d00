"""Points in a plane with their names: one measure against another, or where labels lie."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, FuncFormatter, LogLocator, NullLocator
from matplotlib.transforms import Bbox

from fedkd._utils.arrays import Float64Array
from fedkd.report.charts.svg import (
    BACKGROUND_COLOR,
    BLUE,
    MUTED_COLOR,
    PANEL_SIZE,
    draw_svg,
    tooltip_id,
)

_TEXT = 8.25  # points, 11 pixels
# Where a name may stand beside its point: offset in points, and how the text is aligned to that.
_PLACES = (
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
# Points without a place on a logarithmic axis stand at this many times its largest value.
_BEYOND = 4.0
_DECADES = 500  # numbers that differ by less have two ticks a decade
_LARGE = 10_000  # numbers from here on are written with k, M, G


@dataclass(frozen=True)
class Point:
    """A point with its intervals.

    Attributes:
        name: stands beside it where there is room.
        x: where it stands across; None puts it beyond the right end of a logarithmic axis.
        y: where it stands upwards.
        tooltip: what a pointer reads.
        color: of the mark.
        marker: matplotlib's sign for its shape.
        filled: whether the mark is.
        x_bounds: of the interval across.
        y_bounds: of the interval upwards.
    """

    name: str
    x: float | None
    y: float
    tooltip: str = ""
    color: str = BLUE
    marker: str = "o"
    filled: bool = True
    x_bounds: tuple[float, float] | None = None
    y_bounds: tuple[float, float] | None = None


def draw_scatter(
    name: str,
    points: Sequence[Point],
    x_title: str,
    y_title: str,
    *,
    log_x: bool = False,
    overflow_label: str = "",
) -> str:
    """Return a panel that fits a phone, as ``<svg>``.

    Args:
        name: sets its ids apart from those of the page's other drawings.
        points: what it shows.
        x_title: what is measured across.
        y_title: what is measured upwards.
        log_x: whether the axis across is logarithmic.
        overflow_label: makes it logarithmic, and says what a point without ``x`` lacks.
    """
    border = _BEYOND * max((point.x for point in points if point.x), default=1.0)

    def draw(figure: Figure) -> None:
        panel = figure.subplots()
        panel.set(xlabel=x_title, ylabel=y_title)
        panel.grid()
        if log_x or overflow_label:
            values = [point.x for point in points if point.x]
            few = bool(values) and max(values) < _DECADES * min(values)
            _scale_by_factors(
                panel, (1, 3) if few else (1,), border / 1.6 if overflow_label else math.inf
            )
        elif any(point.x and point.x >= _LARGE for point in points):
            panel.xaxis.set_major_formatter(EngFormatter(sep=""))  # 40k, 2M
        if overflow_label:
            _mark_beyond(panel, border / 1.6, overflow_label)
        places = np.array([[border if p.x is None else p.x, p.y] for p in points]).reshape(-1, 2)
        for point, (x, y) in zip(points, places, strict=True):
            _draw_point(panel, point, x, y)
        panel.margins(0.09)
        if overflow_label:
            panel.set_xlim(right=3 * border)  # room for names
        annotate_points(panel, places, [point.name for point in points])

    return draw_svg(name, f"{y_title} against {x_title}", (PANEL_SIZE, 3.2), draw)


def annotate_points(ax: Axes, positions: Float64Array, names: Sequence[str]) -> None:
    """Write each name beside its point, (points, 2), where it covers no other name nor point.

    It covers a line only where there is no other room.
    """
    figure = ax.get_figure()
    assert isinstance(figure, Figure)
    figure.draw_without_rendering()  # settles where the points are
    dots = ax.transData.transform(positions) if len(positions) else positions
    taken = [Bbox.from_extents(*(dot - 5), *(dot + 5)) for dot in dots]
    lines = [line.get_window_extent().padded(1) for line in ax.lines]
    room = ax.get_window_extent()
    for index in np.argsort(positions[:, 0], kind="stable"):
        for avoided, (offset, across, up) in product((lines, []), _PLACES):
            text = ax.annotate(
                names[index],
                positions[index],
                xytext=offset,
                textcoords="offset points",
                ha=across,
                va=up,
                size=_TEXT,
            )
            box = text.get_window_extent().padded(3)
            if (
                not box.count_overlaps([*taken, *avoided])
                and room.x0 <= box.x0
                and box.x1 <= room.x1
                and box.y1 <= room.y1
            ):
                taken.append(box)
                break
            text.remove()


def _draw_point(panel: Axes, point: Point, x: float, y: float) -> None:
    color = point.color
    if point.y_bounds:
        panel.plot([x, x], point.y_bounds, color=color, lw=1.3, alpha=0.6)
    if point.x_bounds and point.x is not None:
        panel.plot(point.x_bounds, [y, y], color=color, lw=1.3, alpha=0.6)
    panel.scatter(
        x,
        y,
        s=38,
        marker=point.marker,
        lw=1.4,
        zorder=3,
        color=color if point.filled else BACKGROUND_COLOR,
        edgecolor=color,
        gid=tooltip_id(point.tooltip or point.name),
    )


def _scale_by_factors(panel: Axes, steps: tuple[int, ...], border: float) -> None:
    """Make the axis across logarithmic, with plain numbers in these steps up to a border."""
    panel.set_xscale("log")
    panel.xaxis.set_major_locator(LogLocator(subs=steps))
    panel.xaxis.set_major_formatter(FuncFormatter(lambda v, _: f"{v:g}" if v < border else ""))
    panel.xaxis.set_minor_locator(NullLocator())


def _mark_beyond(panel: Axes, border: float, beyond: str) -> None:
    """Draw the border behind which points have no place of their own, and say what they lack."""
    panel.axvline(border, color=MUTED_COLOR, lw=0.9, ls=(0, (2, 2)))
    panel.set_title(beyond, loc="right", size=_TEXT, weight="normal", color=MUTED_COLOR)
