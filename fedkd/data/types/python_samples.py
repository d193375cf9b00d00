"""The one reader of samples in Python objects, for ``fit``, ``run``, ``distill`` and ``predict``.

:func:`read_samples` removes the differences between containers, and refuses what holds no samples.
It decides nothing about types: training infers them, and a prediction takes them from its student.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from datetime import date, time, timedelta
from numbers import Number
from typing import Any

import numpy as np

from fedkd.columns.cells import to_cells
from fedkd.columns.dataframes import (
    from_indexed_columns,
    from_records,
    is_records,
    to_pandas,
    with_index_columns,
)
from fedkd.columns.names import column_key, column_name, name_columns
from fedkd.data.types.base import Inputs
from fedkd.data.types.dataset_items import Items, from_tensor, is_dataset, is_tensor, read_dataset
from fedkd.errors import ArgumentError, ArgumentTypeError
from fedkd.text import to_text

_SCALARS = (Number, date, time, timedelta, bytes, np.generic)  # that a column of texts can hold
_MISSING = ("None", "nan", "<NA>", "NaT")


def read_samples(
    data: Any, key: str, columns: Sequence[str] | None = None, *, allow_random: bool = False
) -> Any:
    """Bring any collection of samples into one of four forms.

    Args:
        data: The user's argument.
        key: Its name in errors.
        columns: The columns that will be selected, if they are known. Dicts that have none of them
            are samples themselves, such as encoded images, rather than a table's rows.
        allow_random: Whether one draw of a Dataset's random transform will do.

    Returns:
        A table with named columns, which is a pandas DataFrame, a Hugging Face Dataset or a
        mapping. Or else a Dataset's :class:`Items`, an array or tensor of shape (num_samples, ...),
        or a flat sequence with one entry per sample.

    Raises:
        ValueError: If ``data`` has several splits, or is an invalid Dataset.
        TypeError: If it is sparse, or not a collection of samples.
    """
    if isinstance(data, Mapping) and any(map(is_dataset, data.values())):
        hint = "Pass one of them."
        raise ArgumentError("$key has the splits $value.", key=key, value=list(data), hint=hint)
    data = to_pandas(read_dataset(data, key, allow_random=allow_random))
    data = from_indexed_columns(data)
    if isinstance(data, Items | Inputs) or column_names(data) is not None:
        return data
    if hasattr(data, "toarray"):
        message = "$key is a sparse $value, but must be dense."
        hint = "Convert it with `.toarray()`, or pass the texts themselves."
        raise ArgumentTypeError(message, key=key, value=type(data).__name__, hint=hint)
    is_loader = hasattr(data, "batch_sampler")
    if isinstance(data, str | bytes | Set) or is_loader or not isinstance(data, Iterable):
        message = "$key must be a list of samples, an array, a DataFrame or a Dataset, not $value."
        hint = "For one sample, pass a list of one. For a DataLoader, pass its `.dataset`."
        raise ArgumentTypeError(message, key=key, value=type(data).__name__, hint=hint)
    if hasattr(data, "ndim"):
        return data
    rows = list(data)
    if columns is None or not is_records(rows):
        return from_records(rows)
    has_columns = set(map(column_key, columns)) & set(map(column_key, rows[0]))
    return from_records(rows) if has_columns else rows


def column_names(data: Any) -> list[Any] | None:
    """Return the columns of a DataFrame, Dataset or mapping, or None for any other type."""
    if isinstance(data, Mapping):
        return list(data)
    if isinstance(data, Items):
        return list(data.columns) if data.is_named else None
    names = getattr(data, "column_names", getattr(data, "columns", None))
    return None if names is None or isinstance(data, Inputs) else list(names)


def select_samples(data: Any, columns: Sequence[str], key: str, *, columnar: bool = False) -> Any:
    """Read samples, and return a dict with their named ``columns``, or else a list or an array.

    Args:
        data: The samples.
        columns: The columns to keep, if ``data`` has named ones.
        key: The name of ``data`` in errors.
        columnar: Whether to keep a DataFrame's columns as ``Cells``, rather than lists.

    Raises:
        ValueError: If a column is missing or occurs twice.
        TypeError: As for :func:`read_samples`.
    """
    data = read_samples(data, key, columns, allow_random=True)
    data = data.inputs(columns) if isinstance(data, Items) else with_index_columns(data, columns)
    names = column_names(data)
    if names is None:
        is_row = hasattr(data, "iloc") and columns and all(name in data.index for name in columns)
        return {name: [data[name]] for name in columns} if is_row else _to_numpy(data)
    wanted = list(map(str, columns))
    counts = Counter(map(column_name, names))
    originals = dict(zip(name_columns(names, map(column_name, wanted)), names, strict=True))
    if missing := [name for name in wanted or [""] if not _is_one_column(name, counts, originals)]:
        message = f"$key must have one column named {missing[0]!r}, but its columns are $value."
        hint = (
            "Rename it, or add it, empty if it is not recorded. In `distill`, `input_column` "
            "selects the columns."
        )
        raise ArgumentError(message, key=key, value=names, hint=hint)
    selected = {name: data[originals[column_name(name)]] for name in wanted}
    if columnar and hasattr(data, "iloc"):
        return {name: to_cells(cells) for name, cells in selected.items()}
    if not all(isinstance(c, Iterable) and not isinstance(c, str) for c in selected.values()):
        message = "$key must have a list of cells for each column."
        raise ArgumentTypeError(message, key=key, hint="For one sample, pass a list of one.")
    lists = {name: _to_numpy(cells) for name, cells in selected.items()}
    if len(set(map(len, lists.values()))) > 1:
        lengths = {name: len(cells) for name, cells in lists.items()}
        raise ArgumentError("The columns of $key differ in length: $value.", key=key, value=lengths)
    return lists


def _is_one_column(name: str, counts: Counter[str], present: Mapping[str, Any]) -> bool:
    return column_name(name) in present and counts[column_name(name)] < 2


def _to_numpy(samples: Any) -> Any:
    """Return an array if the samples have one with several axes, and otherwise a list."""
    if getattr(samples, "ndim", 1) > 1:
        return from_tensor(samples)
    samples = list(from_tensor(to_pandas(samples)))
    return list(map(from_tensor, samples)) if samples and is_tensor(samples[0]) else samples


def as_rows(data: Any) -> Any:
    """Convert a result of :func:`select_samples` to one item per sample."""
    if not isinstance(data, dict):
        return data
    first, *others = data.values()
    return list(zip(first, *others, strict=True)) if others else first


def are_texts(samples: Iterable[Any]) -> bool:
    """Return whether most unnamed samples are strings. A spreadsheet makes the odd one a number.

    Example:
        >>> are_texts(["late goal", 404, None]), are_texts([1.5, 2.5, "?"])
        (True, False)
    """
    cells = [cell for cell in samples if isinstance(cell, str) or not _is_missing(cell)]
    return 2 * sum(isinstance(cell, str) for cell in cells) >= len(cells)


def read_texts(rows: Any, *, are_cells: bool) -> list[Any]:
    """Convert what pandas and spreadsheets put among texts. Strings are not even stripped.

    Args:
        rows: Texts or pairs of them, shape (num_samples,), (num_samples, 1) or (num_samples, 2).
        are_cells: Whether they come from a column, whose numbers and dates are texts as they were
            in training. Otherwise, they are only converted beside a text. Other objects, such as
            sets, are left for the input type to refuse.
    """
    if getattr(rows, "shape", ())[1:] == (1,):
        rows = rows[:, 0]
    has_texts = are_cells or any(isinstance(row, str) for row in rows)

    def convert(row: Any) -> Any:
        if isinstance(row, str):
            return row
        if isinstance(row, tuple | list | np.ndarray):
            return read_texts(row, are_cells=are_cells)
        if not has_texts:
            return row
        if _is_missing(row):
            return ""
        return to_text(row) if isinstance(row, _SCALARS) else row

    return list(map(convert, rows))


def _is_missing(cell: Any) -> bool:
    return not hasattr(cell, "__len__") and str(cell) in _MISSING


def check_same_order(X: Any, other: Any, key: str, name: str = "y") -> None:
    """Refuse pandas objects that have the same index in different orders.

    Rows are matched by position, as in scikit-learn, so their labels would be shuffled.
    """
    if not (hasattr(X, "iloc") and hasattr(other, "iloc")) or X.index.equals(other.index):
        return
    if len(X) == len(other) and set(X.index) == set(other.index):
        raise ArgumentError(
            f"In $key, X and {name} have the same index in different orders.",
            key=key,
            code="reordered_labels",
            hint=f"Pass `{name}.loc[X.index]` to match the rows by index, or `{name}.to_numpy()` "
            "to match them by position.",
        )
