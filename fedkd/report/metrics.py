"""Measures over seeds as tables show them: intervals, differences from a baseline, and verdicts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from fedkd.metrics.intervals import (
    Interval,
    PairedDifference,
    confidence_interval,
    paired_difference,
)
from fedkd.report.formatting import format_interval, format_number


@dataclass(frozen=True)
class Metric:
    """A measure as people read it.

    ``short_name`` heads its column in the terminal, ``noun`` names it inside a sentence; where neither
    end is better, ``higher_is_better`` is None.
    """

    title: str
    higher_is_better: bool | None = True
    short_name: str = ""
    noun: str = ""
    decimals: int = 3

    @property
    def arrow(self) -> str:
        """An arrow that points to the better end."""
        return {True: "↑", False: "↓", None: ""}[self.higher_is_better]

    @property
    def heading(self) -> str:
        """The title with its arrow, for a column of the page."""
        return f"{self.title}\N{NO-BREAK SPACE}{self.arrow}".rstrip()

    def improves(self, difference: PairedDifference) -> bool | None:
        """Whether a difference is an improvement; None where its interval holds zero."""
        if self.higher_is_better is None or not difference.excludes_zero:
            return None
        return (difference.interval.mean > 0) == self.higher_is_better


@dataclass(frozen=True)
class MetricStats:
    """One measure of one row: a value for each seed, None where absent, and their interval."""

    values: tuple[float | None, ...]
    interval: Interval | None


@dataclass(frozen=True)
class ScoreCell:
    """A cell: the value, and beneath it the ``difference`` from a baseline.

    ``verdict`` is "good", "bad" or "" and colors the difference; ``detail`` explains it.
    ``numbers`` are mean, half width, difference and its half width, for the csv.
    """

    value: str = ""
    difference: str = ""
    verdict: str = ""
    detail: str = ""
    numbers: tuple[float | None, ...] = ()


@dataclass(frozen=True)
class ScoreRow:
    """A row of a table of scores; ``kind`` is its style: "", "baseline", "control" or "note"."""

    name: str
    cells: tuple[ScoreCell, ...]
    kind: str = ""
    tag: str = ""


@dataclass(frozen=True)
class ScoreGroup:
    """Rows under a heading of their own, or none."""

    title: str
    rows: tuple[ScoreRow, ...]


def aggregate_seeds(
    values: Sequence[float | None], bootstrap_error: float | None = None
) -> MetricStats:
    """Return the measurements of one row, one a seed, with the interval of those that are there.

    ``bootstrap_error`` is that of :class:`~fedkd.metrics.intervals.Interval`.
    """
    measurements = [float(value) for value in values if value is not None]
    if not measurements:
        return MetricStats(tuple(values), None)
    return MetricStats(
        tuple(values), replace(confidence_interval(measurements), bootstrap_error=bootstrap_error)
    )


def compare_to_baseline(
    stats: MetricStats, baseline: MetricStats, bootstrap_error: float | None = None
) -> PairedDifference | None:
    """Return the difference over the seeds on which both were measured; None without any.

    ``bootstrap_error`` is that of the difference, as in :func:`aggregate_seeds`.
    """
    pairs = [
        (value, reference)
        for value, reference in zip(stats.values, baseline.values, strict=True)
        if value is not None and reference is not None
    ]
    if not pairs:
        return None
    difference = paired_difference(*zip(*pairs, strict=True))
    return replace(
        difference, interval=replace(difference.interval, bootstrap_error=bootstrap_error)
    )


def compare_rows(
    row: Mapping[str, MetricStats],
    baseline: Mapping[str, MetricStats],
    bootstrap_errors: Mapping[str, float | None] | None = None,
) -> dict[str, PairedDifference]:
    """Return the difference in every measure that both rows have on at least one seed.

    ``bootstrap_errors`` are those of the differences, where they are known.
    """
    errors = bootstrap_errors or {}
    differences = {
        name: compare_to_baseline(row[name], baseline[name], errors.get(name)) for name in row
    }
    return {name: difference for name, difference in differences.items() if difference is not None}


def score_cell(
    metric: Metric, stats: MetricStats | None, difference: PairedDifference | None = None
) -> ScoreCell:
    """Return the cell of one measure, with its difference from the baseline where there is one.

    Without ``stats`` the difference stands alone.
    """
    shown = stats.interval if stats else None
    value = format_interval(shown, metric.decimals)
    numbers = _numbers(shown)
    if difference is None or metric.higher_is_better is None:
        return ScoreCell(value, numbers=(*numbers, None, None))
    return ScoreCell(
        value if stats else "",
        format_interval(difference.interval, metric.decimals, signed=True),
        {True: "good", False: "bad", None: ""}[metric.improves(difference)],
        f"lower on {difference.num_lower}, higher on {difference.num_higher} "
        f"of {difference.interval.num_seeds} seeds",
        (*numbers, *_numbers(difference.interval)),
    )


def bootstrap_error_cell(
    metric: Metric, stats: Sequence[MetricStats], differences: Sequence[PairedDifference]
) -> ScoreCell:
    """Return how far other test rows would move a measure, and its differences, at most."""
    errors = [
        max(
            (i.bootstrap_error for i in intervals if i and i.bootstrap_error is not None),
            default=None,
        )
        for intervals in ([m.interval for m in stats], [d.interval for d in differences])
    ]
    value, difference = (
        "" if e is None else f"± {format_number(e, metric.decimals)}" for e in errors
    )
    return ScoreCell(value, difference, numbers=(None, errors[0], None, errors[1]))


def _numbers(shown: Interval | None) -> tuple[float | None, float | None]:
    return (None, None) if shown is None else (shown.mean, shown.half_width)
