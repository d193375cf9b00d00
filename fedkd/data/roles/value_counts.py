"""The distinct values of whole columns, from which the columns' roles are inferred."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import pyarrow as pa

from fedkd._utils.arrays import Float64Array, Int32Array, Int64Array
from fedkd.columns import strings
from fedkd.columns.cells import ArrowCells, Cells, Coded, representative_rows
from fedkd.columns.typical_names import count_words
from fedkd.data.readers.cleaning import to_label
from fedkd.data.schema.cells import is_missing, parse_number

# Several decisions ask about the same column, which is immutable.
_COUNTED: WeakKeyDictionary[Cells, ValueCounts] = WeakKeyDictionary()


class ValueCounts:
    """How often each value occurs in a column. Cells are equal if they would name the same class.

    Its length is the number of distinct values, of which all empty cells together are one.
    Numbers only become strings if :attr:`names` is read.

    Attributes:
        values: The distinct values.
        codes: Each row's index into ``values``, shape (num_rows,).
        sizes: The number of rows with each value, shape (num_distinct,).
        is_empty: Which of the values is the empty one, shape (num_distinct,).
        num_rows: The number of cells.
        num_empty: The number of empty cells.
        num_values: The number of distinct values other than the empty one.

    Raises:
        TypeError: If the cells are nested.

    Example:
        >>> count = ValueCounts(["1", 1.0, None, "no"])
        >>> count.names, count.num_values, count.num_empty
        (['', '1', 'no'], 2, 1)
    """

    def __init__(self, cells: Sequence[Any]) -> None:
        self.values, self.codes = _normalize(cells).distinct()
        self.sizes = np.bincount(self.codes, minlength=len(self.values))
        numbers, rows, others = self.values.split_numbers(shortcuts=True)
        texts = others.apply(to_label)
        self._plain_numbers = np.delete(numbers, rows)
        self._texts: list[str] = list(filter(None, texts))
        self.is_empty = np.zeros(len(self.values), bool)
        self.is_empty[rows] = texts == ""
        self.num_rows = len(self.codes)
        self.num_empty = int(self.sizes[self.is_empty].sum())
        self.num_values = len(self.values) - bool(self.num_empty)

    def __len__(self) -> int:
        return len(self.values)

    def __getitem__(self, name: str) -> int:
        """Return the number of rows with a value."""
        return int(self.sizes[self.names.index(name)]) if name in self.names else 0

    @cached_property
    def names(self) -> list[str]:
        """Each of ``values`` as a class name."""
        return list(map(to_label, self.values))

    @cached_property
    def numbers(self) -> Float64Array:
        """The values that are numbers, in any order, with NaN for markers such as "NA"."""
        parsed = [number for number in map(parse_number, self._texts) if number is not None]
        return np.append(self._plain_numbers, parsed)

    @property
    def has_only_numbers(self) -> bool:
        """Whether there are plain numbers, and all other cells are missing."""
        return bool(len(self._plain_numbers)) and all(map(is_missing, self._texts))

    @cached_property
    def words_per_row(self) -> float:
        """The words per row, counting repeated values once, so that categories have few."""
        return count_words(self._texts) / max(1, self.num_rows)


def _normalize(cells: Sequence[Any]) -> Cells:
    """Return a column whose cells are equal exactly if :func:`to_label` gives them one name."""
    if not isinstance(cells, Cells):
        return Coded.of_strings(list(map(to_label, cells)))
    if isinstance(cells, ArrowCells):
        if cells.may_have_strings:
            return ArrowCells(strings.strip_zero_decimals(strings.strip(cells.array.fill_null(""))))
        if pa.types.is_floating(cells.array.type):
            numbers = cells.array.to_numpy() + 0.0  # turns -0.0 into 0.0
            return ArrowCells(pa.chunked_array([pa.array(numbers, from_pandas=True)]))
        return cells
    return cells.coded.rename(map(to_label, cells.coded.values))


def count_values(columns: Mapping[str, Sequence[Any]]) -> dict[str, ValueCounts]:
    """Count the values of each column, skipping nested columns."""
    counts = {}
    for name, cells in columns.items():
        with suppress(TypeError):
            if isinstance(cells, Cells) and cells not in _COUNTED:
                _COUNTED[cells] = ValueCounts(cells)
            counts[name] = _COUNTED[cells] if isinstance(cells, Cells) else ValueCounts(cells)
    return counts


def encode_spellings(cells: Sequence[Any]) -> tuple[int, Int32Array]:
    """Return the number of distinct spellings, and each row's index among them."""
    column = cells if isinstance(cells, ArrowCells) else Coded.of_strings(list(map(str, cells)))
    values, codes = column.distinct()
    return len(values), codes


def distinct_pairs(first: Int32Array, second: Int32Array) -> Int64Array:
    """Return one row for each distinct pair of codes, among the rows that both columns have."""
    size = min(len(first), len(second))
    pairs = first[:size].astype(np.int64) * len(second) + second[:size]
    return representative_rows(ArrowCells(pa.chunked_array([pairs])).distinct()[1])
