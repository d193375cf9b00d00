"""Conversion of in-memory datasets to model inputs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from torch import Tensor

from fedkd._utils.array_checks import as_array
from fedkd.inputs import to_inputs
from fedkd.inputs.base import Inputs
from fedkd.inputs.spec import InputSpec, as_rows, select_samples
from fedkd.inputs.text import Texts, is_pair


def read_inputs(data: Any, column: str | Sequence[str], key: str) -> Any:
    """Return the samples as a user's own models take them: a numeric array, or else a list."""
    if isinstance(data, Inputs):
        return data.to_python()
    data = as_rows(select_samples(data, as_columns(column), key))
    if not isinstance(data, Tensor) and not (
        type(data) is np.ndarray and data.dtype.kind in "biuf"
    ):
        data = list(data)
        if not data or any(isinstance(item, str) for item in data):
            return list(Texts.from_python(data, key))
        if (
            is_pair(data[0])
            or hasattr(data[0], "getbands")
            or np.asarray(data[0]).dtype.kind in "OU"
        ):
            return data  # text pairs, PIL images or rows with categories
    array = as_array(key, data)
    return array[:, None] if array.ndim == 1 else array


def read_typed(data: Any, column: str | Sequence[str], key: str) -> tuple[Inputs, InputSpec]:
    """Return the samples for a built-in model, and the specification for reading similar ones."""
    if not isinstance(data, Inputs):
        inputs = to_inputs(samples := read_inputs(data, column, key), key)
        is_named = "columns" in inputs.schema and not isinstance(column, str)
        data = InputSpec(inputs.name, column).read(samples, key) if is_named else inputs
    return data, InputSpec.of(data, as_columns(column))


def as_columns(column: str | Sequence[str]) -> list[str]:
    """Normalize an ``input_column`` argument."""
    return [column] if isinstance(column, str) else list(column)
