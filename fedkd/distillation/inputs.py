"""Conversion of in-memory datasets to model inputs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader

from fedkd._utils.array_checks import as_array
from fedkd.errors import ArgumentError, ArgumentTypeError
from fedkd.student import column_names


def read_inputs(data: Any, column: str | Sequence[str], key: str) -> Any:
    """Return a list of texts or a finite array, selecting ``column`` if ``data`` is a table."""
    if (names := column_names(data)) is not None:
        wanted = [column] if isinstance(column, str) else list(column)
        if not wanted or any(names.count(name) != 1 for name in wanted):
            message = f"$key must have the input columns {wanted}, but its columns are $value."
            hint = "Select one or more columns with `distill(..., input_column=...)`."
            raise ArgumentError(message, key=key, value=names, hint=hint)
        if len(wanted) == 1:
            data = data[wanted[0]]
        else:
            data = np.column_stack([as_array(key, data[name]) for name in wanted])
    if isinstance(data, str | bytes | Set | DataLoader) or not isinstance(data, Iterable):
        message = "$key must be a list of texts, an array, a DataFrame or a Dataset, not $value."
        raise ArgumentTypeError(message, key=key, value=type(data).__name__)
    if not isinstance(data, Tensor) and not (type(data) is np.ndarray and data.ndim > 1):
        data = list(data)
        is_text = [isinstance(item, str) for item in data]
        if all(is_text):
            return list(map(str, data))
        if any(is_text):
            message = "Sample $value of $key is missing or not a string."
            raise ArgumentTypeError(message, key=key, value=is_text.index(False))
    array = as_array(key, data)
    if not np.isfinite(array).all():
        raise ArgumentError("$key contains NaN or infinity.", key=key, code="not_finite")
    return array[:, None] if array.ndim == 1 else array
