"""Encode a table's rows as vectors, from public facts alone: the schema and the queries."""

from collections import Counter
from collections.abc import Iterator

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd.data.schema.model import Column
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.errors import DataError
from fedkd.generators.column_partitions import (
    Categories,
    ColumnPartition,
    NumericBins,
    SpecialValue,
    Word,
    divide_column,
    read_values,
    select_values,
)
from fedkd.votes.exact_sums import to_integers

# Chosen on six of the quality suite's twelve tables, and checked on the others.
CATEGORY_SCALE = 0.6  # of an indicator, where a numeric column spans -1 to 1
NUM_BINS = 48  # of the grid along which a numeric column is scaled
MAX_UNDECLARED_VALUES = 64  # categories or words of a column
# A number's feature mixes its quantile among the queries with its position in the declared range.
# The quantile spreads out a skewed column, and the position keeps its rare, extreme values apart.
QUANTILE_WEIGHT = 0.5
NUM_QUANTILES = 32
_QUANTILE_BITS = 20


class RowVectors:
    """Scales each number to the range from -1 to 1, and gives each category or word an indicator.

    Public rows need no schema, so they supply any ranges, categories and words that it lacks. A
    numeric column also gets an indicator of missing values, if the queries have any.

    Attributes:
        columns: For each feature, the index of its column in the schema, shape (dim,).

    Example:
        >>> queries = TableRows.from_columns({"age": [20, 60], "ward": ["a", "b"]}, "rows", None)
        >>> RowVectors(queries).encode(queries)
        array([[-1. ,  0.6,  0. ],
               [ 1. ,  0. ,  0.6]])
    """

    def __init__(self, queries: TableRows) -> None:
        self._layout = {key: queries.schema[key] for key in ("columns", "categorical")}
        self._schema = to_data_schema(queries.schema)
        values = read_values(queries, self._layout, self._schema)
        columns = self._schema.model_columns
        self._partitions = [cells for c in columns for cells in _divide(c, values[c.name])]
        self._scalers = {
            cells: _NumberScaler(cells, values[cells.column.name])
            for cells in self._partitions
            if isinstance(cells, NumericBins)
        }
        indices = {column.name: index for index, column in enumerate(columns)}
        self.columns: Int64Array = np.repeat(
            np.array([indices[cells.column.name] for cells in self._partitions], np.int64),
            [part.shape[1] for part in self._encode_parts(queries[:0])],
        )

    def encode(self, rows: TableRows) -> Float64Array:
        """Encode each cell on its own, shape (num_samples, dim). Missing numbers stay NaN."""
        return np.hstack([np.empty((len(rows), 0)), *self._encode_parts(rows)])

    def _encode_parts(self, rows: TableRows) -> Iterator[Float64Array]:
        values = select_values(self._partitions, read_values(rows, self._layout, self._schema))
        for cells, own in zip(self._partitions, values, strict=True):
            if isinstance(cells, NumericBins):
                yield self._scalers[cells].encode(own)
            else:
                yield CATEGORY_SCALE * np.equal.outer(cells.encode(own), np.arange(cells.size - 1))


class _NumberScaler:
    """Encodes one numeric column, given its values in the queries, shape (num_queries,)."""

    def __init__(self, cells: NumericBins, public: Float64Array) -> None:
        self._grid = cells.grid
        self._marks_missing = bool(np.isnan(public).any())
        positions = self._positions(public)
        known = positions[np.isfinite(positions)]
        levels = np.linspace(0, 1, NUM_QUANTILES + 1)
        quantiles = np.quantile(known if len(known) else [-1.0, 1.0], levels)
        # The knots must ascend clearly, or `np.interp` could let one row affect the next one.
        knots, ties = np.unique(to_integers(quantiles, _QUANTILE_BITS, 1), return_inverse=True)
        self._knots = knots / 2**_QUANTILE_BITS
        self._ranks = 2 * np.bincount(ties, levels) / np.bincount(ties) - 1

    def encode(self, values: Float64Array) -> Float64Array:
        """Return the scaled values and any indicator of missing ones, (num_samples, 1 or 2)."""
        positions = self._positions(values)
        ranks = np.interp(positions, self._knots, self._ranks)
        scaled = QUANTILE_WEIGHT * ranks + (1 - QUANTILE_WEIGHT) * positions
        if not self._marks_missing:
            return scaled[:, None]
        return np.column_stack([scaled, CATEGORY_SCALE * np.isnan(values)])

    def _positions(self, values: Float64Array) -> Float64Array:
        positions = np.interp(values, self._grid, np.linspace(-1, 1, len(self._grid)))
        return np.asarray(positions.clip(-1, 1))  # On a subnormal grid, the slope overflows.


def _divide(column: Column, public: AnyArray) -> list[ColumnPartition]:
    """Divide a column as the schema declares, or else by its values in the queries."""
    try:
        return divide_column(column, NUM_BINS)
    except DataError:
        pass
    if column.is_numeric:
        numbers = public[np.isfinite(public)]
        grid = np.array([numbers.min(), numbers.max()]) if len(numbers) else np.zeros(2)
        special = (SpecialValue(column, value) for value in column.special_values)
        return [NumericBins(column, grid, grid), *special]
    found = public.tolist()
    if column.kind == "text":
        # Sorting gives every machine the same order, whatever its hashes of the strings are.
        found = [word for text in found for word in sorted(set(column.split(str(text))))]
    common = [value for value, _ in Counter(filter(None, found)).most_common(MAX_UNDECLARED_VALUES)]
    if column.kind == "text":
        return [Word(column, word) for word in common]
    return [Categories(column, tuple(common))]
