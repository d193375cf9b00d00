"""Snapshots of in-memory datasets as Parquet files, which every backend can read."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq

from fedkd._utils.file_hashes import hash_file
from fedkd._utils.files import write_secret
from fedkd._utils.imports import import_optional
from fedkd._utils.permissions import (
    is_private_dir,
    make_private_dir,
    make_private_store,
)
from fedkd.columns.dataframes import INDEX_COLUMNS, is_dataframe, to_pandas, with_index_columns
from fedkd.columns.names import column_name
from fedkd.data.objects.conversion import (
    ClassColumn,
    class_column,
    is_array_list,
    is_image_list,
    to_storage,
)
from fedkd.data.schema import DataSchema
from fedkd.data.split.partition import numbered_clients
from fedkd.data.types.base import vectors_error
from fedkd.data.types.dataset_items import is_arrow_dataset
from fedkd.errors import ArgumentError, ArgumentTypeError

_PLAIN = {"use_dictionary": False, "compression": "none", "write_statistics": False}


def is_frame(value: Any) -> bool:
    """Return whether ``value`` is a pandas, polars or Arrow table or a Hugging Face Dataset."""
    return is_arrow_dataset(value) or is_dataframe(value)


def client_frames(source: Any) -> dict[str, Any]:
    """Return the in-memory datasets by client name, or nothing if ``source`` is not per client."""
    if isinstance(source, list):
        source = dict(zip(numbered_clients(len(source)), source, strict=True))
    if not isinstance(source, dict) or source.keys() & {"train", "validation", "test"}:
        return {}
    in_memory = any(is_frame(part) or isinstance(part, dict) for part in source.values())
    return {str(name): part for name, part in source.items()} if in_memory else {}


@dataclass
class FrameWriter:
    """Saves datasets under a hash of their content, so that changed data start a new run.

    A Dataset must have been through ``read_dataset``, since only its stored cells are saved.

    Attributes:
        root: Directory of all snapshots.
        columns: The columns to save, or None for all. Of the others, only the names are saved.
        is_table: Whether the inputs are table rows, whose columns may mix numbers and words.
        keys: The scenario key of each saved file, for error messages.
        index_columns: The levels of a DataFrame's index to save as columns, if it has them.
        compresses: Whether to encode and compress the files, which takes most of a save's time.
        schema: The schema that will read the rows, if it is known.
    """

    root: Path
    columns: Collection[str] | None
    is_table: bool = False
    keys: dict[str, str] = field(default_factory=dict)
    index_columns: Collection[str] = ()
    compresses: bool = True
    schema: DataSchema | None = None

    def save(self, source: Any, key: str, name: str = "data") -> str:
        """Save a dataset or a dict of splits in a directory called ``name`` and return its path.

        Raises:
            ValueError: If there is no "train" split, or a split's name is not a valid file name.
        """
        has_splits = isinstance(source, Mapping)
        splits = source if has_splits else {"train": source}
        keys = {split: f"{key}.{split}" if has_splits else key for split in splits}
        files = {split: self._to_parquet(part, keys[split]) for split, part in splits.items()}
        if "train" not in files:
            raise ArgumentError("$key has no 'train' split, only $value.", key=key, value=[*files])
        hashes = {split: hashlib.sha256(data).hexdigest() for split, data in files.items()}
        folder = self._make_folder(hashes, key, name)
        for split, data in files.items():
            file = folder / f"{split}.parquet"
            self.keys[str(file)] = keys[split]
            write_secret(file, data)
        return str(folder)

    def link(self, files: Mapping[str, Path], key: str, name: str) -> str:
        """Like :meth:`save`, but link to existing files, given by the name of their link."""
        folder = self._make_folder({n: hash_file(file) for n, file in files.items()}, key, name)
        for link_name, file in files.items():
            target = file.resolve()
            link = folder / link_name
            self.keys[str(link)] = key
            if link.resolve() != target:
                link.unlink(missing_ok=True)
                link.symlink_to(target)
        return str(folder)

    def save_schema(self, schema: DataSchema, key: str) -> str:
        """Save a schema as a JSON file and return its path."""
        data = json.dumps(schema.to_dict(), indent=2).encode()
        hashes = {"schema": hashlib.sha256(data).hexdigest()}
        file = self._make_folder(hashes, key, "data") / "schema.json"
        self.keys[str(file)] = key
        write_secret(file, data)
        return str(file)

    def _make_folder(self, hashes: Mapping[str, str], key: str, name: str) -> Path:
        """Create the directory ``name`` for files with these content hashes, by file name."""
        for part in (name, *hashes):
            if not re.fullmatch(r"\w[^\\/\x00-\x1f]{0,99}", str(part)):
                message = "$value in $key is not a valid file name."
                hint = "Start it with a letter or digit, and avoid slashes."
                raise ArgumentError(message, key=key, value=part, hint=hint)
        digest = hashlib.sha256(repr(sorted(hashes.items())).encode()).hexdigest()
        folder = self.root / digest[:16] / name
        make_private_store(self.root)
        if not is_private_dir(self.root):  # The user has a directory of that name.
            make_private_dir(folder.parent)
        folder.mkdir(parents=True, exist_ok=True)
        return folder

    def _to_parquet(self, frame: Any, key: str) -> bytes:
        if not is_frame(frame):
            message = "$key must be a DataFrame, an Arrow table or a Dataset, not $value."
            raise ArgumentTypeError(message, key=key, value=type(frame).__name__)
        frame = with_index_columns(to_pandas(frame), self.index_columns)
        if is_dataframe(frame):
            columns = list(frame.items())
            classes = class_column(frame)
            metadata = _class_label_metadata(classes) if classes else None
            if num_levels := frame.attrs.get(INDEX_COLUMNS):
                metadata = {**(metadata or {}), INDEX_COLUMNS: str(num_levels)}
        else:
            embed_images = import_optional("datasets.table").embed_table_storage
            table = embed_images(frame.with_format("arrow")[:])
            columns = list(zip(table.column_names, table.columns, strict=True))
            metadata = frame.features.arrow_schema.metadata  # has the names of a ClassLabel
        names = [str(name) for name, _ in columns]
        saved = set(map(column_name, names if self.columns is None else self.columns))
        fields = self.schema.fields if self.schema else ()
        marks = {f.name: f.decimal_char for f in fields if f.kind == "number"}
        if fields:
            columns = [(name, _fix_type(cells, marks.get(str(name)))) for name, cells in columns]
        arrays = [
            _to_arrow(column, name, key, is_table=self.is_table)
            if column_name(name) in saved
            else pa.nulls(len(frame))
            for name, (_, column) in zip(names, columns, strict=True)
        ]
        table = pa.table(arrays, names=names, metadata=metadata)
        buffer = pa.BufferOutputStream()
        pq.write_table(table.combine_chunks(), buffer, **({} if self.compresses else _PLAIN))
        return bytes(buffer.getvalue())


def _class_label_metadata(classes: ClassColumn) -> dict[str, str]:
    """Return the Parquet metadata with which Hugging Face declares a ``ClassLabel``."""
    features = {classes.column: {"_type": "ClassLabel", "names": classes.names}}
    return {"huggingface": json.dumps({"info": {"features": features}})}


def _to_arrow(column: Any, name: str, key: str, *, is_table: bool) -> Any:
    """Convert a column. Intervals, periods and a table's mixed types become text, as in CSV."""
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
    if not (is_range or (is_table and all(map(pd.api.types.is_scalar, column)))):
        message = "The column $value of $key mixes types that cannot be saved together."
        raise ArgumentError(message, key=key, value=name, hint="Convert it with `.astype(str)`.")
    texts = [None if pd.isna(cell) else str(cell) for cell in column]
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
    return str(cell)
