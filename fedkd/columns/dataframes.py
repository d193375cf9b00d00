"""The one conversion of pandas, polars and Arrow tables, and of lists of dicts.

It imports none of them by itself.
"""

import math
import sys
from collections.abc import Collection, Mapping
from importlib import import_module
from itertools import chain
from numbers import Integral
from typing import Any

from fedkd.columns.cells import to_cells

# The number of leading columns that were an index, which a pipeline's positions do not count. It
# is kept in a DataFrame's `attrs`, and in the metadata of its Parquet snapshot.
INDEX_COLUMNS = "fedkd.index_columns"


def to_pandas(table: Any) -> Any:
    """Convert a polars or Arrow table to a DataFrame, and an Arrow array to a list.

    Anything else is returned unchanged.
    """
    library = type(table).__module__.partition(".")[0]
    if library == "polars" and hasattr(table, "collect"):  # a LazyFrame
        table = table.collect()
    if library in ("polars", "pyarrow") and hasattr(table, "columns"):
        pa = import_module("pyarrow")
        arrow = pa.table(table)
        table = arrow.to_pandas()
        for name, cells in zip(arrow.column_names, arrow.columns, strict=True):
            if pa.types.is_integer(cells.type) and cells.null_count and name in table:
                table[name] = _exact_integers(cells.to_pylist())
    elif library == "pyarrow" and hasattr(table, "to_pylist"):
        return table.to_pylist()
    return table


def is_records(value: Any) -> bool:
    """Return whether ``value`` is a list of rows that are dicts, as in a JSON file."""
    is_filled_list = isinstance(value, list | tuple) and len(value) > 0
    return is_filled_list and all(isinstance(row, Mapping) for row in value)


def from_records(rows: Any) -> Any:
    """Convert a list of dicts to a DataFrame, and return anything else unchanged.

    A key that a row lacks is a missing value.

    Example:
        >>> from_records([{"id": 2**60 + 1}, {}])["id"].tolist()
        [1152921504606846977, <NA>]
    """
    if not is_records(rows):
        return rows
    names = dict.fromkeys(chain.from_iterable(rows))
    return from_columns({name: [row.get(name) for row in rows] for name in names})


def from_indexed_columns(columns: Any) -> Any:
    """Invert ``DataFrame.to_dict``, whose columns are dicts. Return anything else unchanged."""
    if not (isinstance(columns, Mapping) and is_records(list(columns.values()))):
        return columns
    index = dict.fromkeys(chain.from_iterable(columns.values()))
    return from_columns({name: list(map(cells.get, index)) for name, cells in columns.items()})


def from_columns(columns: Mapping[Any, list[Any]]) -> Any:
    """Return a DataFrame of equally long lists of cells, in which None and NaN are missing."""
    exact = {name: _exact_integers(cells) for name, cells in columns.items()}
    return import_module("pandas").DataFrame(exact)


def _exact_integers(cells: list[Any]) -> Any:
    """Keep pandas from making floats of integers beside a missing cell, which rounds long IDs."""
    kinds = set(map(type, cells))
    integer_kinds = {kind for kind in kinds - {bool} if issubclass(kind, Integral)}
    if not integer_kinds or kinds == integer_kinds:
        return cells
    others = (cell for cell in cells if type(cell) not in integer_kinds)
    if not all(cell is None or (isinstance(cell, float) and math.isnan(cell)) for cell in others):
        return cells
    exact = [int(cell) if type(cell) in integer_kinds else None for cell in cells]
    fits = all(-(2**63) <= cell < 2**63 for cell in exact if cell is not None)
    return import_module("pandas").array(exact, "Int64" if fits else object)


def is_dataframe(value: Any) -> bool:
    """Return whether ``value`` is a pandas or polars DataFrame or an Arrow table."""
    kinds = {"pandas": ["DataFrame"], "polars": ["DataFrame", "LazyFrame"]}
    kinds["pyarrow"] = ["Table", "RecordBatch"]
    return any(
        isinstance(value, getattr(sys.modules.get(library), name, ()))
        for library, names in kinds.items()
        for name in names
    )


def to_columns(table: Any) -> dict[str, Any]:
    """Return the cells of a DataFrame, an Arrow table or a mapping by column name."""
    columns = to_pandas(table).items()
    return {
        str(name): to_cells(cells) if hasattr(cells, "iloc") else cells for name, cells in columns
    }


def index_names(table: Any) -> list[str]:
    """Return the named levels of a pandas DataFrame's index that are not also columns."""
    if not (is_dataframe(table) and hasattr(table, "iloc")):
        return []
    levels = [name for name in table.index.names if isinstance(name, str) and name]
    return [name for name in levels if name not in table.columns and levels.count(name) == 1]


def with_index_columns(table: Any, names: Collection[str]) -> Any:
    """Turn the index levels with these names into columns. Return other tables unchanged."""
    levels = [name for name in index_names(table) if name in names]
    if not levels:
        return table
    table = table.reset_index(levels)
    table.attrs[INDEX_COLUMNS] = len(levels)
    return table


def has_categoricals(table: Any) -> bool:
    """Return whether ``table`` is a pandas DataFrame with a column of the category dtype."""
    return hasattr(table, "select_dtypes") and not table.select_dtypes("category").empty
