"""Columns without a Python object per cell: dictionary-encoded ones, and Arrow arrays."""

from __future__ import annotations

import sys
from abc import abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from itertools import chain, count
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array, Int32Array, Int64Array
from fedkd.text import MISSING_SPELLINGS

_PLAIN_NUMBER = r"^-?[0-9]+(\.[0-9]*)?([eE][-+]?[0-9]{1,3})?$"
_NUM_PROBES = 200  # cells that are cast before a whole column is, since a failing cast is slow


class Cells(Sequence[Any]):
    """An immutable column. As a sequence, it yields the Python value of each cell."""

    @property
    @abstractmethod
    def coded(self) -> Coded:
        """The distinct cells and each row's index among them."""

    def select(self, indices: Int64Array) -> Cells:
        """Return the cells at ``indices``, shape (num_selected,), with no trace of the others."""
        return self.coded.select(indices)

    def split_numbers(self, *, shortcuts: bool) -> tuple[Float64Array, Int64Array, Coded]:
        """Convert plain, finite numbers in bulk, and leave the other cells to a tolerant parser.

        Args:
            shortcuts: Whether a cell may affect the time that the others take. Not so under DP.

        Returns:
            A new array of shape (num_rows,), the rows that it leaves to fill, and their cells.
        """
        return np.empty(len(self)), np.arange(len(self)), self.coded

    def has_substring(self, text: str) -> bool:
        """Return whether any cell is a string that contains ``text``."""
        return any(isinstance(cell, str) and text in cell for cell in self.coded.values)

    def to_array(self) -> AnyArray:
        """Return an object array in which equal cells share one object, shape (num_rows,)."""
        return self.coded.values.take(self.coded.codes)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.to_array().tolist())

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, int | np.integer):
            return self.coded.values[self.coded.codes[index]]
        return self.select(np.arange(len(self))[index] if isinstance(index, slice) else index)


@dataclass(frozen=True, eq=False)
class Coded(Cells):
    """A dictionary-encoded column.

    Every value occurs in some row. Unlike a pandas ``Categorical``, a subset can therefore be
    stored or sent without revealing the other rows.

    Attributes:
        values: The distinct cells as objects, shape (num_distinct,).
        codes: Each row's index into ``values``, shape (num_rows,).

    Example:
        >>> Coded.of_strings(["flu", "rabies", "cold", "flu"])[2:].values.tolist()
        ['cold', 'flu']
    """

    values: AnyArray
    codes: Int32Array

    @staticmethod
    def of(cells: Iterable[Any]) -> Coded:
        """Encode any cells. They are equal if they have the same type and the same text.

        Durations become numbers of days.
        """
        if isinstance(cells, Cells):
            return cells.coded
        if isinstance(cells, np.ndarray) and cells.ndim == 1 and cells.dtype == np.float64:
            bits, inverse = np.unique(cells.view(np.int64), return_inverse=True)  # -0.0 is not 0.0
            return Coded(_objects(bits.view(np.float64)), inverse.astype(np.int32))
        cells = list(cells)
        keys = [cell if type(cell) is str else (type(cell), str(cell)) for cell in cells]
        distinct = dict(zip(keys, cells, strict=True))
        day = timedelta(days=1)
        values = [cell / day if isinstance(cell, timedelta) else cell for cell in distinct.values()]
        return Coded(_objects(values), factorize(keys)[1])

    @staticmethod
    def of_strings(cells: Collection[str]) -> Coded:
        """Encode strings. The values are sorted, so that equal columns have equal codes."""
        distinct, codes = factorize(cells)
        order = np.array(sorted(range(len(distinct)), key=distinct.__getitem__), np.int64)
        return Coded(_objects(distinct)[order], order.argsort().astype(np.int32).take(codes))

    @staticmethod
    def concat(parts: Iterable[Iterable[Any]]) -> Coded:
        """Join columns, merging their dictionaries."""
        columns = list(map(Coded.of, parts))
        merged = Coded.of(chain.from_iterable(column.values for column in columns))
        starts = np.cumsum([0, *(len(column.values) for column in columns)])
        codes = (merged.codes[s:].take(c.codes) for s, c in zip(starts, columns, strict=False))
        return Coded(merged.values, np.concatenate([np.empty(0, np.int32), *codes]))

    @property
    def coded(self) -> Coded:
        """This column."""
        return self

    def __len__(self) -> int:
        return len(self.codes)

    def select(self, indices: Int64Array) -> Coded:
        """Return the cells at ``indices``, shape (num_selected,), with only their own values."""
        codes = self.codes[indices]
        is_used = np.bincount(codes, minlength=len(self.values)) > 0
        return Coded(self.values[is_used], (is_used.cumsum(dtype=np.int32) - 1).take(codes))

    def equals(self, other: Coded) -> bool:
        """Return whether two columns have the same values and codes."""
        return np.array_equal(self.values, other.values) and np.array_equal(self.codes, other.codes)

    def apply(self, function: Callable[[Any], Any], dtype: Any = object) -> AnyArray:
        """Call a function once per distinct cell, and return its results, shape (num_rows,)."""
        return np.fromiter(map(function, self.values), dtype, len(self.values)).take(self.codes)

    def rename(self, names: Iterable[str]) -> Coded:
        """Replace each of ``values`` with a string. Equal ones are merged, and all are sorted."""
        renamed = Coded.of_strings(list(names))
        return Coded(renamed.values, renamed.codes.take(self.codes))

    def counts(self, groups: Sequence[str] = ()) -> Int64Array:
        """Count each value's rows, or the distinct ``groups`` of these, shape (num_distinct,)."""
        codes: AnyArray = self.codes
        if len(groups):
            pairs = factorize(groups)[1].astype(np.int64) * len(self.values) + codes
            codes = np.unique(pairs) % len(self.values)
        return np.bincount(codes, minlength=len(self.values))

    def counter(self, groups: Sequence[str] = ()) -> Counter[str]:
        """Return the :meth:`counts` of a column of strings by value."""
        return Counter(dict(zip(self.values, self.counts(groups).tolist(), strict=True)))


class Categorical(Coded):
    """A column whose source declares categories, even if they look like numbers or like "NA"."""

    @staticmethod
    def of(cells: Iterable[Any]) -> Categorical:
        """Encode any cells, as :meth:`Coded.of` does."""
        coded = Coded.of(cells)
        return Categorical(coded.values, coded.codes)

    @property
    def has_na_category(self) -> bool:
        """Whether a category is spelled like a missing value, as "None" or "NA" are."""
        texts = (cell.strip() for cell in self.values if isinstance(cell, str))
        return any(text and text in MISSING_SPELLINGS for text in texts)

    def select(self, indices: Int64Array) -> Categorical:
        """Return the cells at ``indices``, shape (num_selected,), with only their own values."""
        return Categorical.of(super().select(indices))


@dataclass(frozen=True, eq=False)
class Renamed(Cells):
    """The strings that ``name`` gives the cells of ``source``, computed only if they are used."""

    source: Cells
    name: Callable[[Any], str]

    def __len__(self) -> int:
        return len(self.source)

    @cached_property
    def coded(self) -> Coded:
        """The sorted names and each row's index among them."""
        return self.source.coded.rename(map(self.name, self.source.coded.values))

    def select(self, indices: Int64Array) -> Renamed:
        """Return the cells at ``indices``, shape (num_selected,)."""
        return Renamed(self.source.select(indices), self.name)


@dataclass(frozen=True, eq=False)
class ArrowCells(Cells):
    """A ``pyarrow.ChunkedArray`` of large strings, doubles or other scalars. Nulls are None."""

    array: Any

    def __len__(self) -> int:
        return len(self.array)

    def __getitem__(self, index: Any) -> Any:
        return self.array[index].as_py() if isinstance(index, int) else super().__getitem__(index)

    @cached_property
    def coded(self) -> Coded:
        """The distinct cells and each row's index among them."""
        encoded = self.array.combine_chunks().dictionary_encode(null_encoding="encode")
        return Coded(_objects(encoded.dictionary.to_pylist()), encoded.indices.to_numpy())

    def select(self, indices: Int64Array) -> ArrowCells:
        """Return the cells at ``indices``, shape (num_selected,)."""
        return ArrowCells(self.array.take(np.where(indices < 0, indices + len(self), indices)))

    def split_numbers(self, *, shortcuts: bool) -> tuple[Float64Array, Int64Array, Coded]:
        """Convert plain, finite numbers with Arrow, which rounds as Python's ``float`` does."""
        import pyarrow as pa  # noqa: PLC0415  # slow import

        kind = self.array.type
        numbers = None
        if pa.types.is_integer(kind) or pa.types.is_float64(kind):
            numbers = np.array(self.array.cast("float64", safe=False).to_numpy())
        elif pa.types.is_large_string(kind):
            numbers = self._guess_numbers() if shortcuts else self._match_numbers()
        if numbers is None:
            return super().split_numbers(shortcuts=shortcuts)
        is_left = ~np.isfinite(numbers)
        return numbers, np.flatnonzero(is_left), ArrowCells(self.array.filter(is_left)).coded

    def has_substring(self, text: str) -> bool:
        """Return whether any cell is a string that contains ``text``."""
        if self.array.type != "large_string":
            return False
        buffers = (chunk.buffers()[-1] or b"" for chunk in self.array.chunks)
        is_possible = any(text.encode() in bytes(buffer) for buffer in buffers)
        return is_possible and super().has_substring(text)

    def _guess_numbers(self) -> Float64Array | None:
        """Cast without matching if that works. Return None if few cells are distinct."""
        import pyarrow.compute as pc  # noqa: PLC0415  # slow import

        probes = self.array[:_NUM_PROBES]
        if 2 * len(probes.unique()) < len(probes):
            return None
        with suppress(ValueError):
            probes.filter(pc.not_equal(probes, "")).cast("float64")
            is_present = pc.binary_length(self.array).to_numpy() > 0
            if is_present.all():
                return np.array(self.array.cast("float64").to_numpy())  # a writable copy
            return self._cast(is_present)
        return self._match_numbers()

    def _match_numbers(self) -> Float64Array:
        import pyarrow.compute as pc  # noqa: PLC0415  # slow import

        is_plain = pc.match_substring_regex(self.array, _PLAIN_NUMBER).fill_null(False)
        return self._cast(is_plain.to_numpy())

    def _cast(self, is_number: BoolArray) -> Float64Array:
        numbers = np.full(len(self), np.nan)
        numbers[is_number] = self.array.filter(is_number).cast("float64").to_numpy()
        return numbers


def to_cells(cells: Iterable[Any]) -> Cells:
    """Wrap a list, an array or a pandas Series, with the cells that iterating over it gives."""
    if isinstance(cells, Cells):
        return cells
    dtype = getattr(cells, "dtype", None)
    ordered = getattr(dtype, "ordered", None)
    if ordered is not None:
        return categorical_cells(cells, ordered=ordered)
    if hasattr(cells, "iloc") and isinstance(dtype, np.dtype) and dtype.kind in "biuf":
        import pyarrow as pa  # noqa: PLC0415  # slow import

        array = np.array(cells, np.float64 if dtype.kind == "f" else dtype.newbyteorder("="))
        return ArrowCells(pa.chunked_array([array]))
    return Coded.of(cells)


def categorical_cells(cells: Iterable[Any], *, ordered: bool) -> Coded:
    """Wrap the cells of a categorical dtype. Ordered numbers keep their order as a quantity."""
    column = Categorical.of(cells)
    may_be_quantity = ordered and not column.has_na_category
    return Coded(column.values, column.codes) if may_be_quantity else column


def concat_cells(parts: Sequence[Sequence[Any]]) -> Sequence[Any]:
    """Join columns. The result is a list unless all are categorical or of one Arrow type."""
    if parts and all(isinstance(part, Categorical) for part in parts):
        return Categorical.of(Coded.concat(parts))
    arrays = [part.array for part in parts if isinstance(part, ArrowCells)]
    if len(arrays) < len(parts) or len({array.type for array in arrays}) != 1:
        return list(chain.from_iterable(parts))
    import pyarrow as pa  # noqa: PLC0415  # slow import

    chunks = [chunk for array in arrays for chunk in array.chunks]
    return ArrowCells(pa.chunked_array(chunks, arrays[0].type))


def factorize(keys: Collection[Hashable]) -> tuple[list[Any], Int32Array]:
    """Return the distinct keys in order of appearance, and each key's index, shape (num_keys,).

    Example:
        >>> factorize(["b", "a", "b"])
        (['b', 'a'], array([0, 1, 0], dtype=int32))
    """
    indices: defaultdict[Hashable, int] = defaultdict(count().__next__)
    codes = np.fromiter(map(indices.__getitem__, keys), np.int32, len(keys))
    return list(indices), codes


def row_blocks(num_rows: int, size: int = 2**14) -> Iterator[slice]:
    """Yield slices of up to ``size`` rows, to keep temporary arrays small. There is always one."""
    return (slice(start, start + size) for start in range(0, max(num_rows, 1), size))


def release_memory() -> None:
    """Return freed memory to the system. Arrow and NumPy cannot reuse what the other has freed."""
    if arrow := sys.modules.get("pyarrow"):
        arrow.default_memory_pool().release_unused()
        arrow.system_memory_pool().release_unused()


def _objects(values: Collection[Any]) -> AnyArray:
    return np.fromiter(values, object, len(values))
