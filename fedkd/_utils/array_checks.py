"""Conversion and validation of the arguments of public functions that compute in NumPy."""

from __future__ import annotations

from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.errors import ArgumentError, ArgumentTypeError, closest

SIMPLEX_TOLERANCE = {"float32": 1e-4, "float16": 4e-3}  # on row sums, if the encoding is known
SUM_TOLERANCE = 0.02  # allows for bfloat16 and 8-bit quantization


def as_array(name: str, values: Any) -> AnyArray:
    """Convert a tensor or array-like to a numeric array, without copying if possible.

    Raises:
        TypeError: If the values are ragged or not numeric.
    """
    if hasattr(values, "detach"):  # a tensor; avoids importing torch
        values = values.detach().cpu()
        values = (values.float() if str(values.dtype) == "torch.bfloat16" else values).numpy()
    try:
        array = np.asarray(values)
    except (ValueError, TypeError, RuntimeError) as error:
        raise ArgumentTypeError("$key must be a rectangular array.", key=name) from error
    if array.dtype.kind not in "biuf":
        raise ArgumentTypeError("$key must be an array of numbers.", key=name)
    return array


def as_non_negative(name: str, values: Any, *shapes: tuple[int, ...]) -> Float64Array:
    """Return a float64 copy of finite, non-negative values that have one of the given shapes.

    Raises:
        ValueError: If the shape is wrong, or a value is negative or not finite.
    """
    array = as_array(name, values).astype(np.float64)
    if array.shape not in shapes:
        message = f"$key must have shape {' or '.join(map(str, shapes))}, got $value."
        raise ArgumentError(message, key=name, value=array.shape)
    if not (np.isfinite(array) & (array >= 0)).all():
        raise ArgumentError("$key must be finite and non-negative.", key=name)
    return array


def as_cost(values: Any, num_classes: int) -> Float64Array:
    """Return a float64 copy of a ground cost, allowing for the rounding errors of ``cdist``."""
    cost = as_non_negative("cost", values, (num_classes, num_classes))
    if cost.diagonal().max() > 1e-2 * cost.max() or (num_classes > 1 and not cost.any()):
        message = "$key must be a nonzero matrix with a zero diagonal."
        raise ArgumentError(message, key="cost", hint="Pass distances rather than similarities.")
    return cost


def check_distributions(name: str, probs: AnyArray, *, allow_missing_mass: bool = False) -> None:
    """Raise ``ArgumentError`` unless ``probs``, shape (..., num_classes), holds distributions.

    With ``allow_missing_mass``, they may sum to less than 1, as if some classes were left out.
    """
    sums = probs.sum(axis=-1, dtype=np.float64)
    if not np.isfinite(sums).all():
        raise ArgumentError("$key contains NaN or infinity.", key=name, code="not_finite")
    errors = sums - 1 if allow_missing_mass else np.abs(sums - 1)
    if (errors > SUM_TOLERANCE).any() or probs.min(initial=0) < 0:
        message = "$key must be non-negative and sum to 1 over classes. Apply a softmax to logits."
        raise ArgumentError(message, key=name, code="not_normalized")


def check_literal(name: str, value: object, literal: Any) -> None:
    """Raise ``ArgumentError`` unless ``value`` is one of the strings of a ``Literal`` type."""
    choices = literal.__args__  # PyTorch 2.6 cannot compile `get_args`.
    if not isinstance(value, str) or value not in choices:
        message = f"$key must be one of {choices}, got $value."
        raise ArgumentError(message, key=name, value=value, suggestion=closest(str(value), choices))
