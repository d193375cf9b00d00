"""The inputs that a model or a federation expects, and conversion of Python objects to them."""

from __future__ import annotations

import tomllib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import asdict, dataclass, field
from datetime import date, time, timedelta
from numbers import Number
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.files import read_json, read_text_or_none, write_json
from fedkd.columns.cells import number_cells, to_cells
from fedkd.columns.dataframes import from_records, is_records, to_pandas, with_index_columns
from fedkd.columns.names import column_name
from fedkd.data.types import get_input_type
from fedkd.data.types.base import Inputs, Schema
from fedkd.data.types.dataset_items import Items, from_tensor, is_dataset, is_tensor, read_dataset
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import TextPairs, Texts
from fedkd.errors import ArgumentError, ArgumentTypeError, DataError
from fedkd.text import to_text

SPEC_FILE = "inputs.json"
_SCALARS = (Number, date, time, timedelta, bytes, np.generic)  # that a column of texts can hold


@dataclass(frozen=True)
class InputSpec:
    """An input type, the columns to read it from (by default the type's choice) and its schema."""

    input_type: str = "text"
    columns: Sequence[str] = ()
    schema: Schema = field(default_factory=dict)

    @classmethod
    def of(cls, inputs: Inputs, columns: Sequence[str] = ()) -> InputSpec:
        """Describe inputs that were read from ``columns``."""
        if isinstance(inputs, Embedded):  # A model that is trained on them reads real samples.
            return cls(inputs.source_type, tuple(columns), inputs.source_schema)
        return cls(inputs.name, tuple(inputs.schema.get("columns", columns)), inputs.schema)

    @classmethod
    def load(cls, folder: Path) -> InputSpec:
        """Read the specification of a saved student.

        A model without one takes texts. Within a run, they are in that run's ``data.text_column``.
        """
        if (folder / SPEC_FILE).is_file():
            return cls(**read_json(folder / SPEC_FILE))
        for run in folder.resolve().parents:
            is_run = (run / "federation.json").is_file()
            if text := read_text_or_none(run / "scenario.toml") if is_run else None:
                column = tomllib.loads(text).get("data", {}).get("text_column")
                return cls(columns=(column,) if column else ())
        return cls()

    def save(self, folder: Path) -> None:
        """Write the specification to a student's directory."""
        write_json(folder / SPEC_FILE, asdict(self))

    @property
    def schema_origin(self) -> str:
        """The ``origin`` of a table's data schema: "declared", "drafted" or "inferred"."""
        descriptor = self.schema.get("data_schema", {"origin": "inferred"})
        return str(descriptor.get("origin", "declared"))

    @property
    def has_declared_types(self) -> bool:
        """Whether a table's types come from ``data.schema``, so that readers must not guess."""
        return self.schema_origin != "inferred"

    def conform(self, inputs: Inputs, origin: str) -> Inputs:
        """Convert inputs to the schema, or raise a :class:`DataError` that names ``origin``."""
        if inputs.name != self.input_type:
            message = f"{origin} has $value inputs instead of {self.input_type!r}. Check $key."
            raise DataError(message, key="data.input_type", value=inputs.name)
        return inputs.conform(self.schema, origin) if self.schema else inputs

    def read(self, data: Any, key: str) -> Inputs:
        """Convert a list, array, DataFrame or Dataset. ``key`` names the argument in errors.

        Column types and pixel ranges come from the schema, and are not inferred again from
        ``data``. A sample's prediction would otherwise depend on the other samples.
        """
        if isinstance(data, Inputs):
            return self.conform(data, key)
        kind = get_input_type(self.input_type)
        data = to_pandas(dataset_inputs(data, self.columns, key))
        data = from_records(data) if kind is TableRows else data
        names = self.columns or kind.default_columns(column_names(data) or ())
        is_text = kind in (Texts, TextPairs)
        has_objects = getattr(getattr(data, "dtype", None), "kind", None) == "O"
        data = select_samples(data, names, key, columnar=kind is TableRows and len(names) > 1)
        if is_text or not isinstance(data, dict):
            rows = as_rows(data)
            if is_text:
                rows = _read_texts(rows, are_cells=has_objects or isinstance(data, dict))
            inputs = kind.from_python(rows, key).without_inferred_schema()
            if len(inputs.schema.get("columns", ())) != len(names) or not names:
                return self.conform(inputs, key)
            data = dict(zip(names, _split_columns(data), strict=True))  # by position
        if kind is TableRows and self.schema:
            return self.conform(TableRows.from_columns(data, key, None, infer=False), key)
        inputs = kind.from_columns(data, key, None)
        for index, reason in inputs.invalid_samples().items():
            raise ArgumentError(f"Sample $value of $key has {reason}.", key=key, value=index)
        return self.conform(inputs, key)


def _split_columns(rows: Any) -> Iterable[Any]:
    """Return the columns of an array or a list of rows. Each cell keeps its type."""
    if isinstance(rows, np.ndarray) and rows.dtype.kind in "biuf":
        return map(number_cells, np.asarray(rows).T)
    return np.asarray(rows, object).T


def _read_texts(rows: Any, *, are_cells: bool) -> list[Any]:
    """Convert what pandas and spreadsheets put among texts. Strings are not even stripped.

    Args:
        rows: Texts or pairs of them, shape (num_samples,), (num_samples, 1) or (num_samples, 2).
        are_cells: Whether they come from a column, whose numbers and dates are texts as they were
            in training. Otherwise, they are only converted beside a text. Other objects, such as
            sets, are left for the input type to refuse.
    """
    if getattr(rows, "shape", ())[1:] == (1,):
        rows = rows[:, 0]
    are_texts = are_cells or any(isinstance(row, str) for row in rows)

    def convert(row: Any) -> Any:
        if isinstance(row, str):
            return row
        if isinstance(row, tuple | list | np.ndarray):
            return _read_texts(row, are_cells=are_cells)
        if not are_texts:
            return row
        if str(row) in ("None", "nan", "<NA>", "NaT"):
            return ""
        return to_text(row) if isinstance(row, _SCALARS) else row

    return list(map(convert, rows))


def dataset_inputs(data: Any, columns: Sequence[str], key: str) -> Any:
    """Return the samples or columns of a Dataset or its ``Items``, and other data unchanged.

    Raises:
        ValueError: If ``data`` is a dict of Datasets, or its items have an unsupported form.
    """
    if isinstance(data, Mapping) and any(map(is_dataset, data.values())):
        hint = "Pass one of them."
        raise ArgumentError("$key has the splits $value.", key=key, value=list(data), hint=hint)
    data = read_dataset(data, key, allow_random=True)
    return data.inputs(columns) if isinstance(data, Items) else data


def column_names(data: Any) -> list[Any] | None:
    """Return the columns of a DataFrame, Dataset or mapping, or None for any other type."""
    if isinstance(data, Mapping):
        return list(data)
    if isinstance(data, Items):
        return list(data.columns) if data.is_named else None
    names = getattr(data, "column_names", getattr(data, "columns", None))
    return None if names is None or isinstance(data, Inputs) else list(names)


def select_samples(data: Any, columns: Sequence[str], key: str, *, columnar: bool = False) -> Any:
    """Return a dict with a DataFrame's or Dataset's ``columns``, or else a list or an array.

    Args:
        data: The samples.
        columns: The columns to keep, if ``data`` has named ones.
        key: The name of ``data`` in errors.
        columnar: Whether to keep a DataFrame's columns as ``Cells``, rather than lists.

    Raises:
        ValueError: If a column is missing or occurs twice.
        TypeError: If ``data`` is sparse, or not a collection of samples.
    """
    data = with_index_columns(to_pandas(dataset_inputs(data, columns, key)), columns)
    # Without any of the columns, dicts are samples themselves, such as encoded images.
    if is_records(data) and set(map(column_name, columns)) & set(map(column_name, data[0])):
        data = from_records(data)
    if hasattr(data, "toarray"):
        message = "$key is a sparse $value, but must be dense."
        hint = "Convert it with `.toarray()`."
        raise ArgumentTypeError(message, key=key, value=type(data).__name__, hint=hint)
    names = column_names(data)
    if names is not None:
        counts = Counter(map(column_name, names))
        wanted = list(map(str, columns))
        if missing := [name for name in wanted or [""] if counts[column_name(name)] != 1]:
            message = f"$key must have one column named {missing[0]!r}, but its columns are $value."
            hint = (
                "Rename it, or add it, empty if it is not recorded. In `distill`, `input_column` "
                "selects the columns."
            )
            raise ArgumentError(message, key=key, value=names, hint=hint)
        originals = {column_name(name): name for name in names}
        selected = {name: data[originals[column_name(name)]] for name in wanted}
        if columnar and hasattr(data, "iloc"):
            return {name: to_cells(cells) for name, cells in selected.items()}
        return {name: select_samples(cells, (), key) for name, cells in selected.items()}
    if hasattr(data, "iloc") and columns and all(name in data.index for name in columns):
        return {name: [data[name]] for name in columns}  # one row of a DataFrame
    is_loader = hasattr(data, "batch_sampler")
    if isinstance(data, str | bytes | Set) or is_loader or not isinstance(data, Iterable):
        message = "$key must be a list of samples, an array, a DataFrame or a Dataset, not $value."
        hint = "For one sample, pass a list of one."
        raise ArgumentTypeError(message, key=key, value=type(data).__name__, hint=hint)
    if getattr(data, "ndim", 1) > 1:
        return from_tensor(data)
    samples = list(from_tensor(data))
    return list(map(from_tensor, samples)) if samples and is_tensor(samples[0]) else samples


def as_rows(data: Any) -> Any:
    """Convert a result of :func:`select_samples` to one item per sample."""
    if not isinstance(data, dict):
        return data
    first, *others = data.values()
    return list(zip(first, *others, strict=True)) if others else first
