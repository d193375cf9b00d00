"""Summaries of table columns, which the coverage check compares and saved students keep."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field
from typing import Self

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, sorted_quantiles
from fedkd.data.schema.draft import max_categories

MAX_CODES = 12  # distinct numbers up to which a column may hold codes rather than measurements
MIN_ROWS = 10  # for any statement about a distribution
LEVELS = (0, 0.05, 0.25, 0.5, 0.75, 0.95, 1)
IQR_PER_STD = 1.349  # of a normal distribution
_MIN_SENTINEL_Z_SCORE = 3.5  # the usual threshold for robust z-scores (Iglewicz and Hoaglin, 1993)
_NINES = re.compile(r"-?9{2,}(\.9+)?|-9|-1")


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
        sentinels = _find_sentinels(numbers, values)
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


def value_name(number: float) -> str:
    """Name a number in messages and counts, with "1" for 1.0."""
    return f"{number + 0.0:.12g}"


def is_typical_code(number: float) -> bool:
    """Return whether a number is a usual code for "missing", such as 99, -999 or -1."""
    return bool(_NINES.fullmatch(value_name(number)))


def _find_sentinels(numbers: Float64Array, values: Float64Array) -> dict[float, int]:
    """Count the extremes that are typical codes, such as -999 or 0, and far from other values."""
    found = {}
    for value in {float(values[0]), float(values[-1])}:
        if value == 0 or is_typical_code(value):
            others = numbers[numbers != value]
            count = len(numbers) - len(others)
            if len(others) >= MIN_ROWS and _is_sentinel(value, count, others, len(values)):
                found[value] = count
    return found if len(found) < len(values) else {}


def _is_sentinel(value: float, count: int, others: Float64Array, num_distinct: int) -> bool:
    is_repeated = count >= max(3, 0.01 * len(others))
    if abs(value) >= 99 and abs(value) >= 5 * np.abs(others).max():
        return is_repeated or abs(value) >= 999 or num_distinct <= MAX_CODES
    if not is_repeated or num_distinct <= MAX_CODES:
        return False
    if value < 0 <= others.min() and (value < -1 or count > np.sum(others == others.min())):
        return True
    if value == 0 and count > len(others):  # zero-inflated, like most amounts of money
        return False
    low, median, high = np.quantile(others, [0.25, 0.5, 0.75])
    is_far = abs(value - median) > _MIN_SENTINEL_Z_SCORE * (high - low) / IQR_PER_STD
    return bool(is_far and np.abs(others - value).min() > high - low > 0)
