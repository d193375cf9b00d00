"""Conversion and validation of the arguments of public functions that compute in NumPy."""

from collections.abc import Sequence
from typing import Any, get_args

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.errors import ArgumentError, ArgumentTypeError, StructuredError, closest

SIMPLEX_TOLERANCE = {"float32": 1e-4, "float16": 4e-3}  # on row sums, if the encoding is known
SUM_TOLERANCE = 0.02  # allows for bfloat16 and 8-bit quantization
COST_TOLERANCE = 0.01  # relative; allows for bfloat16, and for `torch.cdist` in float32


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


def as_cost(
    values: Any,
    names: Sequence[Any],
    *,
    symmetric: bool = False,
    key: str | None = "cost",
    error: type[StructuredError] = ArgumentError,
) -> Float64Array:
    """Check a ground cost, and return a float64 copy without its rounding errors.

    Computed distances, such as one minus a cosine similarity, are rarely exactly zero on the
    diagonal or exactly symmetric, and can be slightly negative.

    Args:
        values: The cost, shape (num_classes, num_classes).
        names: The classes, or their indices.
        symmetric: Whether the cost must be symmetric.
        key: Name of the cost in errors.
        error: The type of these errors.

    Example:
        >>> as_cost([[-1e-9, 1], [2, 1e-7]], ["no", "yes"]).tolist()
        [[0.0, 1.0], [2.0, 0.0]]
    """
    cost = as_array("cost", values).astype(np.float64)
    count = len(names)
    if cost.shape != (count, count):
        message = f"$key must have one row and column for each of {count} classes, got $value."
        raise error(message, key=key, value=cost.shape)
    # The cheapest row sets the scale, so that one huge cost cannot pass others off as rounding.
    tolerance = COST_TOLERANCE * np.abs(cost).max(axis=1).min()
    with np.errstate(invalid="ignore"):  # The first requirement reports ∞ − ∞.
        violations = {
            "finite": ~np.isfinite(cost),
            "non-negative": cost < -tolerance,
            "0 on the diagonal, like a distance": np.diag(cost.diagonal() > tolerance),
            "symmetric": symmetric and np.abs(cost - cost.T) > tolerance,
        }
    for requirement, mask in violations.items():
        if np.any(mask):
            i, j = np.argwhere(mask)[0]
            message = f"The ground cost must be {requirement}, but the cost from {names[i]!r} to "
            message += f"{names[j]!r} is $value."
            raise error(message, key=key, value=float(cost[i, j]), code="invalid_ground_cost")
    np.fill_diagonal(cost, 0)
    if count > 1 and not cost.any():
        hint = "Give the classes distinct positions."
        raise error("All ground costs are 0.", key=key, code="zero_ground_cost", hint=hint)
    return np.maximum(cost / 2 + cost.T / 2 if symmetric else cost, 0)


def check_distributions(
    name: str,
    probs: AnyArray,
    *,
    allow_missing_mass: bool = False,
    error: type[StructuredError] = ArgumentError,
) -> None:
    """Raise an error unless an array holds probability distributions, up to rounding.

    Args:
        name: Name of the array in errors.
        probs: The array, shape (..., num_classes).
        allow_missing_mass: Whether sums may be below 1, as if some classes were left out.
        error: The type of the errors.
    """
    sums = probs.sum(axis=-1, dtype=np.float64)
    if not np.isfinite(sums).all():
        raise error("$key contains NaN or infinity.", key=name, code="not_finite")
    deviations = sums - 1 if allow_missing_mass else np.abs(sums - 1)
    if (deviations > SUM_TOLERANCE).any() or probs.min(initial=0) < 0:
        message = "$key must be non-negative and sum to 1 over classes. Apply a softmax to logits."
        raise error(message, key=name, code="not_normalized")


def check_literal(name: str, value: object, literal: Any) -> None:
    """Raise ``ArgumentError`` unless ``value`` is one of the strings of a ``Literal`` type."""
    choices = get_args(literal)
    if not isinstance(value, str) or value not in choices:
        message = f"$key must be one of {choices}, got $value."
        raise ArgumentError(message, key=name, value=value, suggestion=closest(str(value), choices))
