"""Summaries of table columns, which the coverage check compares and saved students keep."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Self

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array, sorted_quantiles
from fedkd.data.schema.draft import max_categories

MAX_CODES = 12  # distinct numbers up to which a column may hold codes rather than measurements
MIN_ROWS = 10  # for any statement about a distribution
LEVELS = (0, 0.05, 0.25, 0.5, 0.75, 0.95, 1)
IQR_PER_STD = 1.349  # of a normal distribution
_MIN_SENTINEL_Z_SCORE = 3.5  # the usual threshold for robust z-scores (Iglewicz and Hoaglin, 1993)
_MIN_REPEATS = 3
_MAX_SENTINELS = 3  # at each end, as in surveys with 97, 98 and 99


@dataclass(frozen=True)
class ColumnSummary:
    """The distribution of one column in one dataset. Its fields are JSON values.

    Attributes:
        total: Number of rows.
        present: Number of cells that are not missing.
        distinct: Number of distinct values.
        counts: Number of rows of each frequent category, or of each number if there are few.
        quantiles: The quantiles at :data:`LEVELS` without the ``sentinels``, if it is numeric.
        magnitudes: The same for the absolute values other than zero, if there are enough.
        sentinels: Number of rows of each number that looks like a code for "missing".
    """

    total: int
    present: int
    distinct: int
    counts: dict[str, int] = field(default_factory=dict)
    quantiles: list[float] = field(default_factory=list)
    magnitudes: list[float] = field(default_factory=list)
    sentinels: dict[str, int] = field(default_factory=dict)

    @classmethod
    def of(cls, cells: AnyArray, num_declared: int = 0) -> Self:
        """Summarize floats with NaN for missing cells, or strings with "", shape (num_rows,).

        ``counts`` has as many categories as a model encodes, which is at least the ``num_declared``
        ones of a schema.
        """
        if cells.dtype == object:
            counts = Counter(cells.tolist())
            del counts[""]
            ranked = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
            encoded = dict(ranked[: max(max_categories(len(cells)), num_declared)])
            return cls(len(cells), counts.total(), len(counts), encoded)
        numbers = np.sort(cells[np.isfinite(cells)])  # A SIMD sort is faster than selection.
        if not len(numbers):
            return cls(len(cells), 0, 0)
        values, frequencies = np.unique(numbers, return_counts=True)
        few = zip(values, frequencies.tolist(), strict=True) if len(values) <= MAX_CODES else ()
        sentinels = _find_sentinels(numbers, values, frequencies)
        ordinary = numbers[~np.isin(numbers, list(sentinels))] if sentinels else numbers
        sizes = np.sort(np.abs(ordinary[ordinary != 0]))
        return cls(
            total=len(cells),
            present=len(numbers),
            distinct=len(values),
            counts={value_name(value): count for value, count in few},
            quantiles=sorted_quantiles(ordinary, LEVELS),
            magnitudes=sorted_quantiles(sizes, LEVELS) if len(sizes) >= MIN_ROWS else [],
            sentinels={value_name(value): count for value, count in sentinels.items()},
        )

    @property
    def is_numeric(self) -> bool:
        """Whether the column has any numbers."""
        return bool(self.quantiles)

    def share(self, value: str) -> float:
        """Return the fraction of the present cells that have one of the values in ``counts``."""
        return self.counts.get(value, 0) / max(1, self.present)

    def is_foreign(self, numbers: AnyArray) -> AnyArray:
        """Return which numbers no tail of this numeric column explains, shape (num_numbers,).

        They are negative although it never is, or far larger than a column without a long tail.
        """
        low, bottom, *_, top, high = self.quantiles
        size = max(-low, high)
        has_short_tails = size <= 2 * max(-bottom, top)
        return ((numbers < 0) & (low >= 0)) | (has_short_tails & (np.abs(numbers) > 2 * size))


def value_name(number: float) -> str:
    """Name a number in messages and counts, with "1" for 1.0."""
    return f"{number + 0.0:.12g}"


def _find_sentinels(
    numbers: Float64Array, values: Float64Array, counts: Int64Array
) -> dict[float, int]:
    """Count the values at either end that lie apart from all others, whatever their digits.

    Args:
        numbers: The sorted cells, shape (num_present,).
        values: Their distinct values, shape (num_distinct,).
        counts: The number of cells with each, shape (num_distinct,).
    """
    found = {}
    for step in (1, -1):
        ends = (array[::step][:_MAX_SENTINELS].tolist() for array in (values, counts))
        codes: dict[float, int] = {}
        for value, count in zip(*ends, strict=True):
            codes[value] = count
            others = numbers[::step][sum(codes.values()) :]
            # Several codes must each repeat, or they would be the outliers of a long tail.
            all_repeat = min(codes.values()) >= _MIN_REPEATS
            is_plausible = len(codes) == 1 or (all_repeat and len(values) > MAX_CODES)
            if is_plausible and _is_sentinel(value, count, others, len(values)):
                found.update(codes)
    return found


def _is_sentinel(value: float, count: int, others: Float64Array, num_distinct: int) -> bool:
    """Judge a value that has ``count`` cells, given the others sorted from nearest to farthest."""
    if len(others) < MIN_ROWS or num_distinct < 3:
        return False
    nearest, tail, lower, median, upper, far_tail, farthest = (
        others.item(round(level * (len(others) - 1))) for level in LEVELS
    )
    size = max(abs(nearest), abs(farthest))
    gap = abs(value - nearest)
    spread = abs(upper - lower)
    is_only_negative = value < 0 <= nearest and value.is_integer()
    if count < _MIN_REPEATS:  # Such an outlier is ordinary in a long tail.
        has_short_tails = spread > 0 and size <= 2 * max(abs(tail), abs(far_tail))
        is_remote = abs(value) > (5 if is_only_negative else 50) * size
        return is_remote and value.is_integer() and (has_short_tails or is_only_negative)
    if abs(value) > 5 * size:
        return True
    is_frequent = count >= 0.01 * len(others) or gap > abs(farthest - nearest)
    is_zero_inflated = value == 0 and count > len(others)  # like most amounts of money
    if num_distinct <= MAX_CODES or is_zero_inflated or not is_frequent:
        return False
    # -1 may just be the lowest step of a scale, which is then rarer than the next one.
    if is_only_negative and (value < -1 or count > np.sum(others == nearest)):
        return True
    is_far = abs(value - median) > _MIN_SENTINEL_Z_SCORE * spread / IQR_PER_STD
    # In a long tail, gaps wider than the bulk of the values are ordinary.
    return is_far and spread > 0 and gap > max(spread, abs(nearest - tail))
