"""Encode a table's rows as vectors, from public facts alone: the schema and the queries."""

from __future__ import annotations

from collections import Counter

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.data.schema.model import Column
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.errors import DataError
from fedkd.generators.column_partitions import (
    Categories,
    ColumnPartition,
    NumericBins,
    Word,
    divide_column,
    read_values,
    select_values,
)
from fedkd.text import find_words

# Chosen on six of the quality suite's twelve tables, and checked on the others.
CATEGORY_SCALE = 0.6  # of an indicator, where a numeric column spans -1 to 1
NUM_BINS = 48  # of the grid along which a numeric column is scaled
MAX_UNDECLARED_VALUES = 64  # categories or words of a column


class RowVectors:
    """Scales each number to the range from -1 to 1, and gives each category or word an indicator.

    Public rows need no schema, so they supply any ranges, categories and words that it lacks.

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

    def encode(self, rows: TableRows) -> Float64Array:
        """Encode each cell on its own, shape (num_samples, dim). Missing numbers stay NaN."""
        values = select_values(self._partitions, read_values(rows, self._layout, self._schema))
        parts = [np.empty((len(rows), 0))]
        for cells, own in zip(self._partitions, values, strict=True):
            if isinstance(cells, NumericBins):
                parts.append(np.interp(own, cells.grid, np.linspace(-1, 1, len(cells.grid))))
            else:
                indicators = np.equal.outer(cells.encode(own), np.arange(cells.size - 1))
                parts.append(CATEGORY_SCALE * indicators)
        return np.column_stack(parts)


def _divide(column: Column, public: AnyArray) -> list[ColumnPartition]:
    """Divide a column as the schema declares, or else by its values in the queries."""
    try:
        return divide_column(column, NUM_BINS)
    except DataError:
        pass
    if column.is_numeric:
        numbers = public[np.isfinite(public)]
        grid = np.array([numbers.min(), numbers.max()]) if len(numbers) else np.zeros(2)
        return [NumericBins(column, grid, grid)]
    found = public.tolist()
    if column.free_text:
        # Sorting gives every machine the same order, whatever its hashes of the strings are.
        found = [word for text in found for word in sorted(set(find_words(str(text))))]
    common = [value for value, _ in Counter(filter(None, found)).most_common(MAX_UNDECLARED_VALUES)]
    if column.free_text:
        return [Word(column, word) for word in common]
    return [Categories(column, tuple(common))]
