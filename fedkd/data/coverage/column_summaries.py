"""Summaries of table columns, which the coverage check compares and saved students keep."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Self

import numpy as np

from fedkd._utils.arrays import AnyArray, sorted_quantiles
from fedkd.data.schema.draft import max_categories
from fedkd.data.schema.special_values import LEVELS, MAX_CODES, MIN_ROWS, find_sentinels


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
        sentinels = find_sentinels(numbers, values, frequencies)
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
