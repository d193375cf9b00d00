"""Conversion of DataFrames and Datasets to Arrow tables, whose cells read like those of files."""

import json
from collections.abc import Collection
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa

from fedkd._utils.imports import import_optional
from fedkd.columns.dataframes import INDEX_COLUMNS, is_dataframe
from fedkd.columns.names import column_name
from fedkd.columns.splits import split_headings
from fedkd.data.objects.conversion import (
    ClassColumn,
    class_column,
    is_array_list,
    is_image_list,
    to_storage,
)
from fedkd.data.schema import DataSchema
from fedkd.data.types.base import vectors_error
from fedkd.errors import ArgumentError
from fedkd.text import to_text


def to_arrow(
    frame: Any, key: str, columns: Collection[str] | None = None, schema: DataSchema | None = None
) -> pa.Table:
    """Convert a table, with the class names that it declares.

    Args:
        frame: A pandas DataFrame, or a Hugging Face Dataset that yields what it stores.
        key: Its name in errors.
        columns: The columns to convert, or None for all. The others keep only their names.
        schema: The schema that will read the rows, if no cell may affect how another is read.
    """
    if is_dataframe(frame):
        named = [(str(name), cells) for name, cells in frame.items()]
        classes = class_column(frame)
        metadata = _class_label_metadata(classes) if classes else None
        if num_levels := frame.attrs.get(INDEX_COLUMNS):
            metadata = {**(metadata or {}), INDEX_COLUMNS: str(num_levels)}
    else:
        embed_images = import_optional("datasets.table").embed_table_storage
        table = embed_images(frame.with_format("arrow")[:])
        named = list(zip(table.column_names, table.columns, strict=True))
        metadata = frame.features.arrow_schema.metadata  # has the names of a ClassLabel
    if schema and schema.fields:
        marks = {f.name: f.decimal_char for f in schema.fields if f.kind == "number"}
        named = [(name, _fix_type(cells, marks.get(name))) for name, cells in named]
    used = _select([name for name, _ in named], columns)
    arrays = [
        _convert_column(cells, name, key) if name in used else pa.nulls(len(frame))
        for name, cells in named
    ]
    return pa.table(arrays, names=[name for name, _ in named], metadata=metadata)


def keep_columns(table: pa.Table, columns: Collection[str] | None) -> pa.Table:
    """Empty all other columns. Their names stay, since a user's pipeline may count positions."""
    names = table.column_names
    used = _select(names, columns)
    empty = pa.nulls(len(table))
    arrays = [table[index] if name in used else empty for index, name in enumerate(names)]
    return pa.table(arrays, names=names, metadata=table.schema.metadata)


def _select(names: Collection[str], columns: Collection[str] | None) -> set[str]:
    wanted = set(map(column_name, names if columns is None else [*columns, *split_headings(names)]))
    return {name for name in names if column_name(name) in wanted}


def _class_label_metadata(classes: ClassColumn) -> dict[str, str]:
    """Return the Parquet metadata with which Hugging Face declares a ``ClassLabel``."""
    features = {classes.column: {"_type": "ClassLabel", "names": classes.names}}
    return {"huggingface": json.dumps({"info": {"features": features}})}


def _convert_column(column: Any, name: str, key: str) -> Any:
    """Convert a column. Intervals, periods and mixed types become text, as in CSV."""
    if not isinstance(column, pd.Series):
        return column
    if column.dtype == object and is_image_list(column.dropna()):
        return pa.array(list(map(to_storage, column)), from_pandas=True)
    if isinstance(column.dtype, pd.SparseDtype):
        column = column.sparse.to_dense()
    dtype = getattr(getattr(column.dtype, "categories", column), "dtype", None)
    is_range = isinstance(dtype, pd.IntervalDtype | pd.PeriodDtype)
    if not is_range:
        with suppress(pa.ArrowException, OverflowError):
            return pa.array(column)
    if is_array_list(column.dropna()):  # Arrow only stores those with one axis.
        raise vectors_error(name)
    if not (is_range or all(map(pd.api.types.is_scalar, column))):
        message = "The column $value of $key mixes types that cannot be saved together."
        raise ArgumentError(message, key=key, value=name, hint="Convert it with `.astype(str)`.")
    texts = [None if pd.isna(cell) else _to_text(cell, None) for cell in column]
    if isinstance(column.dtype, pd.CategoricalDtype):
        return pa.array(pd.Categorical(texts, ordered=bool(column.dtype.ordered)))
    return pa.array(texts, pa.string())


def _fix_type(column: Any, decimal: str | None) -> Any:
    """Convert a column of Python objects to text, one cell at a time, for a schema to read.

    Arrow would infer one type from all cells. One record could then change how all others are
    read, which differential privacy must rule out.
    """
    if not isinstance(column, pd.Series):
        return column
    values = getattr(column.dtype, "categories", column)  # Categories can mix types too.
    if values.dtype != object:
        return column
    texts = [None if pd.isna(cell) is True else _to_text(cell, decimal) for cell in column]
    return pa.array(texts, pa.string())


def _to_text(cell: object, decimal: str | None) -> str:
    """Write a cell so that it reads as in a typed column, given its column's ``decimal`` mark."""
    if isinstance(cell, timedelta):
        cell = cell / timedelta(days=1)
    if decimal and isinstance(cell, float | np.floating | Decimal):
        return str(cell).replace(".", decimal)
    if decimal and isinstance(cell, bool | np.bool_):
        return str(int(cell))
    if isinstance(cell, bytes):
        with suppress(TypeError):
            return to_text(cell)
    return str(cell).removesuffix(".0") if isinstance(cell, float | np.floating) else str(cell)
