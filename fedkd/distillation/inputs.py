"""Conversion of in-memory datasets to model inputs."""

from collections.abc import Sequence
from datetime import date
from typing import Any

import numpy as np
from torch import Tensor, from_numpy

from fedkd._utils.array_checks import as_array
from fedkd._utils.arrays import AnyArray
from fedkd._utils.logs import warn_all
from fedkd.columns.dataframes import has_categoricals, to_columns
from fedkd.columns.names import name_columns
from fedkd.data.class_table import ClassTable
from fedkd.data.objects.classes import name_items, trace_labels
from fedkd.data.readers.conforming import describe_inferred_types
from fedkd.data.roles.data_profile import ColumnRoles, infer_column_roles
from fedkd.data.schema import DataSchema, report_findings
from fedkd.data.types import to_inputs
from fedkd.data.types.array import Arrays, are_pixels
from fedkd.data.types.base import Inputs, check_one_shape, vectors_error
from fedkd.data.types.dataset_items import (
    Items,
    from_tensor,
    is_array,
    is_arrow_dataset,
)
from fedkd.data.types.image_paths import refuse_image_paths
from fedkd.data.types.python_samples import (
    as_rows,
    column_names,
    read_samples,
    read_texts,
    select_samples,
)
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows, infer_schema
from fedkd.data.types.text import TextPairs, Texts, is_pair
from fedkd.data.types.vector_cells import refuse_vector_cells
from fedkd.errors import ArgumentError, DataError

_NO_LABEL = "\0"  # matches no column, so that none is guessed to be the label


def read_inputs(data: Any, columns: Sequence[str], key: str) -> Any:
    """Return the samples as a user's own models take them: a numeric array, or else a list."""
    if isinstance(data, Inputs):
        return data.to_python()
    data = select_samples(data, columns, key)
    if isinstance(data, dict) and len(data) > 1:
        for name, cells in data.items():
            if any(isinstance(cell, list | np.ndarray) for cell in cells[:1]):
                raise vectors_error(name)
    data = as_rows(data)
    if not isinstance(data, Tensor) and not (
        type(data) is np.ndarray and data.dtype.kind in "biuf"
    ):
        data = list(data)
        if not data or any(isinstance(item, str) for item in data):
            return list(Texts.from_python(read_texts(data, are_cells=False), key))
        if (
            is_pair(data[0])
            or hasattr(data[0], "getbands")
            or any(np.asarray(row).dtype.kind in "OU" for row in data)
        ):
            return data  # text pairs, PIL images or rows with categories
        try:
            check_one_shape(data, f"`{key}`")
        except DataError as error:
            raise ArgumentError.from_errors([error]) from None
    array = as_array(key, data)
    if np.isinf(array).any() or (array.size and np.isnan(array).all()):  # NaN marks a missing value
        raise ArgumentError("$key contains infinity or only NaN.", key=key, code="not_finite")
    return array[:, None] if array.ndim == 1 else array


def read_labels(y: Any) -> AnyArray:
    """Return labels as an object array, with intervals and dates as the names of their classes."""
    import pandas as pd  # noqa: PLC0415  # slow import

    labels = np.array(from_tensor(y), object)
    for index, label in np.ndenumerate(labels):
        if isinstance(label, pd.Interval | pd.Period | date):
            labels[index] = str(label)
    return labels


def match_labels(y: AnyArray, data: Any, column: str, table: ClassTable) -> AnyArray:
    """Translate a Dataset's own labels to a student's, which may number the classes differently.

    Args:
        y: The result of :func:`read_labels`, shape (num_samples,).
        data: The result of ``read_dataset`` for the samples.
        column: The student's label column.
        table: The student's classes.

    Returns:
        The student's label for each sample, or the name of a class that it lacks. If ``y`` is not
        the Dataset's labels, or the student knows none of their names, this is ``y``.

    Raises:
        ValueError: If the Dataset's numbers may stand for other classes than the student's.
    """
    is_dataset = isinstance(data, Items) or is_arrow_dataset(data)
    own = trace_labels(data, column) if is_dataset else None
    if own is None or y.ravel().tolist() != own.values:
        return y
    names = name_items(own, table, "inputs")
    if names is None:
        return y
    return np.array([name and table.inherited.get(name, name) for name in names], object).reshape(
        y.shape
    )


def read_transfer(data: Any) -> Any:
    """Read a Dataset once, with ``(x, y)`` items as a batch of ``x``. Convert tables to pandas."""
    data = read_samples(data, "transfer")
    if not isinstance(data, Items):
        return data
    if data.is_named:  # Whether a tensor is the sample depends on `input_column`.
        has_arrays = any(is_array(cells[0]) for cells in data.columns.values())
        return data if has_arrays else data.columns
    samples = data.inputs(())
    has_tensors = isinstance(samples, np.ndarray) and isinstance(data.columns["x"][0], Tensor)
    return from_numpy(samples) if has_tensors else samples  # as a teacher function expects


def read_typed(
    data: Any, columns: list[str], key: str, accepted: Sequence[str] = ()
) -> tuple[Inputs, InputSpec]:
    """Return the samples for a built-in model, and the specification for reading similar ones.

    Args:
        data: The user's samples.
        columns: The input columns, if ``data`` has named ones.
        key: Name of the argument, for errors.
        accepted: The model's input types, if it is chosen. They say whether arrays are images.
    """
    if isinstance(data, Texts | TextPairs):
        data = data.without_html()
    if isinstance(data, Inputs):
        return data, InputSpec.of(data, columns)
    samples = read_inputs(data, columns, key)
    has_axes = isinstance(samples, np.ndarray) and samples.ndim > 2
    if has_axes and not ("image" in accepted if accepted else are_pixels(samples)):
        return read_typed(InputSpec(Arrays.name).read(samples, key), columns, key)
    are_categories = (
        has_categoricals(data) and is_pair(samples[0]) and _are_categories(data, columns)
    )
    inputs = TableRows.from_python(samples, key) if are_categories else to_inputs(samples, key)
    refuse_image_paths(inputs, key)
    has_names = "columns" in inputs.schema and columns != ["text"]
    if has_names:
        inputs = InputSpec(inputs.name, columns).read(
            data if has_categoricals(data) else samples, key
        )
    refuse_vector_cells(inputs, columns[0])
    if isinstance(inputs, TableRows):
        inputs = _apply_schema(inputs, infer_schema([inputs]), key)
    if has_names:  # not the schema's names, which differ for one column of vectors
        return inputs, InputSpec(inputs.name, columns, inputs.schema)
    return read_typed(inputs, columns, key)


def _are_categories(frame: Any, columns: Sequence[str]) -> bool:
    return set(columns) <= set(map(str, frame.select_dtypes("category")))


def read_declared(data: Any, columns: list[str], schema: DataSchema, key: str) -> TableRows:
    """Read a DataFrame or Dataset as a schema declares, or raise ``ArgumentError``.

    Args:
        data: The samples.
        columns: Names of the input columns.
        schema: The columns' types and ranges.
        key: Name of the argument, for errors.
    """
    if column_names(data) is None:
        message = "$key must be a DataFrame or a Dataset, since `schema` refers to column names."
        raise ArgumentError(message, key=key)
    rows = TableRows.from_columns(select_samples(data, columns, key), key, None, infer=False)
    return _apply_schema(rows, schema.select(columns), key)


def _apply_schema(rows: TableRows, schema: DataSchema, key: str) -> TableRows:
    """Apply a schema, and warn about every column that is not read literally."""
    if rows.invalid_samples():
        return rows
    readings = describe_inferred_types(schema, [rows])
    rows, findings = rows.apply(schema)
    try:
        notices = report_findings(findings, f"`{key}`", repaired=False)
    except DataError as error:
        for leaf in error.flatten():
            leaf.hint = "Correct them, or declare them in `schema`."
        raise ArgumentError.from_errors([error]) from None
    warn_all([*readings, *notices])
    return rows


def default_columns(
    data: Any, column: str | Sequence[str], schema: DataSchema | None = None
) -> list[str]:
    """Resolve ``input_column``. A DataFrame without "text" has a text column, or is a table.

    With a schema, the default is its fields that the data has, since it may describe the label too.
    """
    if schema is not None and _as_columns(column) == ["text"]:
        present = set(map(str, column_names(data) or ()))
        return [name for name in schema.names if name in present] or list(schema.names)
    is_default = _as_columns(column) == ["text"] and hasattr(data, "select_dtypes")
    types = ["number", "bool", "datetime", "datetimetz"]
    if not is_default or "text" in name_columns(data.columns, ["text"]) or data.empty:
        return _as_columns(column)
    if data.select_dtypes(types).shape[1] > 1:
        return _as_columns(data.columns)
    roles = _infer_roles(data)
    if roles.input_type == "pair":
        return list(roles.features)
    return _as_columns(data.columns if roles.text == "" else roles.text or column)


def typed_samples(data: Any, inputs: Any, column: str | Sequence[str]) -> Any:
    """Return ``data`` if it has types that its plain ``inputs`` have lost, and otherwise those.

    Two strings per sample are a pair of texts, unless the default ``column`` found a table.
    """
    import pandas as pd  # noqa: PLC0415  # slow import

    is_inferred = _as_columns(column) == ["text"] and isinstance(data, pd.DataFrame)
    if is_inferred and is_pair(inputs[0]) and _infer_roles(data).input_type == "table":
        return data.astype("category")
    return data if isinstance(data, Inputs) or has_categoricals(data) else inputs


def _infer_roles(frame: Any) -> ColumnRoles:
    return infer_column_roles(to_columns(frame), ColumnRoles(None, _NO_LABEL, ""))


def _as_columns(column: str | Sequence[str]) -> list[str]:
    """Normalize an ``input_column`` argument."""
    return [column] if isinstance(column, str) else list(map(str, column))
