"""Aggregate metrics over seeds, compare them with a baseline and format them as table cells."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from fedkd.metrics.intervals import (
    Interval,
    PairedDifference,
    confidence_interval,
    paired_difference,
)
from fedkd.results.formatting import format_interval, format_number


@dataclass(frozen=True)
class Metric:
    """Display properties of a metric.

    ``short_name`` is the terminal column header and ``noun`` the name used in sentences.
    ``higher_is_better`` is None if the metric has no preferred direction.
    """

    title: str
    higher_is_better: bool | None = True
    short_name: str = ""
    noun: str = ""
    decimals: int = 3

    @property
    def arrow(self) -> str:
        """An up arrow if higher is better, a down arrow if lower is better."""
        return {True: "↑", False: "↓", None: ""}[self.higher_is_better]

    @property
    def direction(self) -> str:
        """Which direction is better, in words and parentheses, or "" if neither is."""
        words = {True: "(higher is better)", False: "(lower is better)", None: ""}
        return words[self.higher_is_better]

    @property
    def heading(self) -> str:
        """The metric's HTML column header, with an arrow showing if higher or lower is better."""
        return f"{self.title}\N{NO-BREAK SPACE}{self.arrow}".rstrip()

    def improves(self, difference: PairedDifference) -> bool | None:
        """Return whether a change in this metric is an improvement, or None if not significant."""
        if self.higher_is_better is None or not difference.excludes_zero:
            return None
        return (difference.interval.mean > 0) == self.higher_is_better


@dataclass(frozen=True)
class MetricStats:
    """Per-seed values of one metric (None if missing) and their confidence interval."""

    values: tuple[float | None, ...]
    interval: Interval | None


@dataclass(frozen=True)
class ScoreCell:
    """A table cell with a metric value and its ``difference`` from the baseline.

    ``verdict`` ("good", "bad" or "") colors the difference, and ``detail`` is its tooltip.
    ``numbers`` is (mean, its ±, difference, its ±) for CSV export.
    """

    value: str = ""
    difference: str = ""
    verdict: str = ""
    detail: str = ""
    numbers: tuple[float | None, ...] = ()


@dataclass(frozen=True)
class ScoreRow:
    """A row of a metrics table. ``kind`` is its CSS class: "", "baseline", "control" or "note"."""

    name: str
    cells: tuple[ScoreCell, ...]
    kind: str = ""
    tag: str = ""
    epsilon: str = ""


@dataclass(frozen=True)
class ScoreGroup:
    """A group of table rows with an optional title."""

    title: str
    rows: tuple[ScoreRow, ...]


def aggregate_seeds(
    values: Sequence[float | None], bootstrap_error: float | None = None
) -> MetricStats:
    """Compute the confidence interval of per-seed values, ignoring missing ones."""
    present = [float(value) for value in values if value is not None]
    if not present:
        return MetricStats(tuple(values), None)
    return MetricStats(
        tuple(values), replace(confidence_interval(present), bootstrap_error=bootstrap_error)
    )


def compare_to_baseline(
    stats: MetricStats, baseline: MetricStats, bootstrap_error: float | None = None
) -> PairedDifference | None:
    """Return a metric's difference from the baseline, paired by seed; None without common seeds."""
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
    """Return the paired difference for every metric that both models have on a common seed."""
    errors = bootstrap_errors or {}
    differences = {
        name: compare_to_baseline(row[name], baseline[name], errors.get(name)) for name in row
    }
    return {name: difference for name, difference in differences.items() if difference is not None}


def score_cell(
    metric: Metric, stats: MetricStats | None, difference: PairedDifference | None = None
) -> ScoreCell:
    """Format a metric, its difference from the baseline, or both as a table cell."""
    interval = stats.interval if stats else None
    value = format_interval(interval, metric.decimals)
    numbers = _numbers(interval)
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
    """Format the widest bootstrap error (±) of a metric and of its differences from a baseline."""
    errors = [max_bootstrap_error(stats), max_bootstrap_error(differences)]
    value, difference = (
        "" if e is None else f"± {format_number(e, metric.decimals)}" for e in errors
    )
    return ScoreCell(value, difference, numbers=(None, errors[0], None, errors[1]))


def max_bootstrap_error(items: Iterable[MetricStats | PairedDifference]) -> float | None:
    """Return the half-width of the widest test-set bootstrap confidence interval, or None."""
    errors = (item.interval.bootstrap_error for item in items if item.interval)
    return max((error for error in errors if error is not None), default=None)


def _numbers(interval: Interval | None) -> tuple[float | None, float | None]:
    return (None, None) if interval is None else (interval.mean, interval.error_bar)
