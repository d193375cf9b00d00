"""Data for the responsive HTML charts that ``templates/macros.html`` renders."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from fedkd.results.formatting import format_number

_MIN_SPAN = 0.05  # of the largest value, so that a negligible difference does not fill an axis
_TICK_SPAN = 0.94  # of an axis, so that no label is cut off at its ends
_MARGIN = 0.05  # Padding at each end of an axis, as a fraction of the data range.


@dataclass(frozen=True)
class LegendEntry:
    """A legend entry. ``css_class`` is a class list such as "blue hollow", or a CSS color."""

    css_class: str
    text: str


@dataclass(frozen=True)
class Mark:
    """A point in a dot plot (:class:`StripChart`), with an optional error bar.

    Attributes:
        css_class: "blue", "orange", "purple" or "grey", optionally followed by "hollow".
        bounds: Endpoints of the error bar.
        seeds: Per-seed values, drawn as faint dots.
    """

    value: float
    css_class: str = "blue"
    tooltip: str = ""
    bounds: tuple[float, float] | None = None
    seeds: tuple[float, ...] = ()


@dataclass(frozen=True)
class StripRow:
    """A row of a dot plot, with one tuple of plotted points per column."""

    name: str
    cells: tuple[tuple[Mark, ...], ...]


@dataclass(frozen=True)
class Scale:
    """A linear axis of a chart."""

    low: float
    high: float
    max_ticks: int = 3

    @classmethod
    def covering(cls, values: Sequence[float], max_ticks: int) -> Scale:
        """Return an axis that includes all values, with a margin."""
        low = min(values, default=0.0)
        high = max(values, default=1.0)
        magnitude = max(abs(low), abs(high)) or 1.0
        margin = max(_MARGIN * (high - low), (_MIN_SPAN * magnitude - (high - low)) / 2)
        return cls(low - margin, high + margin, max_ticks)

    def fraction(self, value: float) -> float:
        """Normalize a value to [0, 1] along the axis."""
        return round((value - self.low) / (self.high - self.low), 4)

    def position(self, value: float) -> str:
        """Return the position of a value along the chart axis as a CSS percentage."""
        return f"{100 * self.fraction(value):.2f}%"

    def width(self, bounds: tuple[float, float]) -> str:
        """Return the width of an interval as a CSS percentage."""
        return f"{100 * (bounds[1] - bounds[0]) / (self.high - self.low):.2f}%"

    @property
    def ticks(self) -> list[tuple[str, str]]:
        """The CSS position and the label of each tick."""
        span = _TICK_SPAN * (self.high - self.low)
        unit = 10.0 ** math.floor(math.log10(span / self.max_ticks))
        steps = [unit * factor for factor in (10, 5, 2, 1, 0.5)]
        margin = (self.high - self.low - span) / 2
        for step in steps:  # Take the widest step that gives enough ticks to read the scale.
            first = math.ceil((self.low + margin) / step)
            last = math.floor((self.high - margin) / step)
            if last - first + 1 >= max(2, self.max_ticks - 2):
                break
        decimals = max(0, -math.floor(math.log10(step) + 1e-9))
        inside = [step * index for index in range(first, last + 1)]
        return [(self.position(value), format_number(value, decimals)) for value in inside]


@dataclass(frozen=True)
class StripChart:
    """A dot plot with error bars, typically with one row per method and one column per metric.

    ``reference_lines`` gives the position of a dashed line, or None, for each column.
    """

    columns: tuple[str, ...]
    rows: tuple[StripRow, ...]
    caption: str
    reference_lines: tuple[float | None, ...] = ()
    legend: tuple[LegendEntry, ...] = ()

    @property
    def scales(self) -> list[Scale]:
        """The x-axis of each chart column, with a range that covers all points plotted in it."""
        ticks = 3 if len(self.columns) > 1 else 6
        return [Scale.covering([*self._values(i)], ticks) for i in range(len(self.columns))]

    def _values(self, column: int) -> Iterator[float]:
        line = self.reference_lines[column] if self.reference_lines else None
        if line is not None:
            yield line
        for row in self.rows:
            for mark in row.cells[column]:
                yield from (mark.value, *(mark.bounds or ()), *mark.seeds)


@dataclass(frozen=True)
class Segment:
    """A segment of a stacked bar. ``color`` is any CSS color."""

    size: float
    color: str = "var(--blue)"
    tooltip: str = ""


@dataclass(frozen=True)
class BarChart:
    """A horizontal stacked bar chart. Each row is (name, segments, value label)."""

    rows: tuple[tuple[str, tuple[Segment, ...], str], ...]
    caption: str = ""
    legend: tuple[LegendEntry, ...] = ()

    @property
    def max_total(self) -> float:
        """The size of the longest bar."""
        sizes = (sum(segment.size for segment in segments) for _, segments, _ in self.rows)
        return max(sizes, default=0.0) or 1.0
