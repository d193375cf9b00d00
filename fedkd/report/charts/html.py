"""Charts that are tables of HTML: they fit a phone, take the page's colors and say their figures.

A strip chart has a row a method and a column a measure; a bar chart a row a client or a stage; a
matrix is a table whose cells are colored. One without rows shows its caption alone, which then
says what is missing. What has lines or a plane is drawn with matplotlib
(``svg``).
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from matplotlib.ticker import MaxNLocator

from fedkd.report.formatting import format_interval, format_number
from fedkd.report.metrics import MetricStats

_MARGIN = 0.05  # of a scale, on either side of its marks


@dataclass(frozen=True)
class LegendEntry:
    """What a look means: ``css_class`` is its style class, such as "blue hollow", or a color."""

    css_class: str
    text: str


@dataclass(frozen=True)
class Mark:
    """A dot on a strip.

    Attributes:
        value: where it stands.
        css_class: style classes: "blue", "orange", "purple" or "grey"; "hollow" beside them.
        tooltip: what a pointer reads.
        bounds: of the interval that is drawn around it.
        seeds: single values, drawn pale.
    """

    value: float
    css_class: str = "blue"
    tooltip: str = ""
    bounds: tuple[float, float] | None = None
    seeds: tuple[float, ...] = ()


@dataclass(frozen=True)
class StripRow:
    """A row of strips: marks of every column, each on a lane of its own."""

    name: str
    cells: tuple[tuple[Mark, ...], ...]


@dataclass(frozen=True)
class Scale:
    """Where the values of a column stand."""

    low: float
    high: float
    max_ticks: int = 3

    def fraction(self, value: float) -> float:
        """Return the place of a value, from 0 on the left to 1."""
        return round((value - self.low) / (self.high - self.low), 4)

    def position(self, value: float) -> str:
        """Return the place of a value in percent of the width."""
        return f"{100 * self.fraction(value):.2f}%"

    def width(self, bounds: tuple[float, float]) -> str:
        """Return how wide an interval is."""
        return f"{100 * (bounds[1] - bounds[0]) / (self.high - self.low):.2f}%"

    @property
    def ticks(self) -> list[tuple[str, str]]:
        """The place and the text of some round values."""
        values = MaxNLocator(self.max_ticks, steps=[1, 2, 5, 10]).tick_values(self.low, self.high)
        decimals = max(0, -math.floor(math.log10(values[1] - values[0]) + 1e-9))
        inside = [float(value) for value in values if 0.03 <= self.fraction(value) <= 0.97]
        return [(self.position(value), format_number(value, decimals)) for value in inside]


@dataclass(frozen=True)
class StripChart:
    """Dots with their intervals, a row a method and a column a measure.

    Attributes:
        columns: headings.
        rows: from top to bottom.
        reference_lines: for each column a value that a dotted line marks, or None.
        caption: what is seen.
        legend: what the looks mean.
    """

    columns: tuple[str, ...]
    rows: tuple[StripRow, ...]
    caption: str
    reference_lines: tuple[float | None, ...] = ()
    legend: tuple[LegendEntry, ...] = ()

    @property
    def scales(self) -> list[Scale]:
        """One a column, which holds all its marks."""
        ticks = 3 if len(self.columns) > 2 else 6
        return [_scale([*self._values(column)], ticks) for column in range(len(self.columns))]

    def _values(self, column: int) -> Iterator[float]:
        if self.reference_lines and (line := self.reference_lines[column]) is not None:
            yield line
        for row in self.rows:
            for mark in row.cells[column]:
                yield from (mark.value, *(mark.bounds or ()), *mark.seeds)


@dataclass(frozen=True)
class Segment:
    """A part of a bar; ``color`` is any of CSS, ``tooltip`` what a pointer reads."""

    size: float
    color: str = "var(--blue)"
    tooltip: str = ""


@dataclass(frozen=True)
class BarChart:
    """Bars from left to right, each in segments: ``rows`` hold name, segments and a last cell."""

    rows: tuple[tuple[str, tuple[Segment, ...], str], ...]
    caption: str = ""
    legend: tuple[LegendEntry, ...] = ()

    @property
    def max_total(self) -> float:
        """The size of the longest bar."""
        sizes = (sum(segment.size for segment in segments) for _, segments, _ in self.rows)
        return max(sizes, default=0.0) or 1.0


@dataclass(frozen=True)
class MatrixCell:
    """A cell: its text, how deeply it is colored from 0 to 100, and what a pointer reads."""

    text: str
    intensity: int
    tooltip: str


@dataclass(frozen=True)
class Matrix:
    """A table of colored cells; ``columns`` are read upwards."""

    title: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, tuple[MatrixCell, ...]], ...] = field(default_factory=tuple)


@dataclass(frozen=True)
class Dot:
    """A point of a curve in the unit square; ``radius`` in pixels, ``tooltip`` is for a pointer."""

    x: float
    y: float
    radius: float
    tooltip: str


@dataclass(frozen=True)
class Curve:
    """Joined dots over bars (left end, width, height) in the unit square, beside its diagonal."""

    title: str
    dots: tuple[Dot, ...]
    bars: tuple[tuple[float, float, float], ...]


def interval_marks(stats: MetricStats, css_class: str) -> tuple[Mark, ...]:
    """Return the mark of a mean with its interval and each seed's value; none without a mean."""
    interval = stats.interval
    if interval is None:
        return ()
    seeds = tuple(value for value in stats.values if value is not None)
    text = format_interval(interval, with_bootstrap=True)
    return (Mark(interval.mean, css_class, text, interval.bounds, seeds if len(seeds) > 1 else ()),)


def _scale(values: Sequence[float], ticks: int) -> Scale:
    low, high = min(values, default=0.0), max(values, default=1.0)
    margin = _MARGIN * (high - low) or 0.05 * (abs(high) or 1.0)
    return Scale(low - margin, high + margin, ticks)
