"""Array type aliases, softmax, and input validation for compiled kernels."""

from collections.abc import Sequence
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from fedkd.errors import ArgumentError

AnyArray = NDArray[Any]
GenericArray = NDArray[np.generic]
FloatArray = NDArray[np.floating]
IntegerArray = NDArray[np.integer]
Float64Array = NDArray[np.float64]
Float32Array = NDArray[np.float32]
Float16Array = NDArray[np.float16]
Int64Array = NDArray[np.int64]
Int32Array = NDArray[np.int32]
UInt64Array = NDArray[np.uint64]
UInt32Array = NDArray[np.uint32]
UInt8Array = NDArray[np.uint8]
BoolArray = NDArray[np.bool_]


def softmax[FloatArrayT: FloatArray](logits: FloatArrayT, temperature: float = 1.0) -> FloatArrayT:
    """Compute a numerically stable softmax(logits / temperature) over the last axis.

    Args:
        logits: Scores, shape (..., num_classes).
        temperature: A positive divisor of the logits.
    """
    exponentials = np.exp((logits - logits.max(axis=-1, keepdims=True)) / temperature)
    return cast("FloatArrayT", exponentials / exponentials.sum(axis=-1, keepdims=True))


def check_shape(name: str, shape: Sequence[int], required: tuple[int, ...]) -> None:
    """Raise ``ValueError`` if the shapes differ. Numba kernels do not check bounds themselves."""
    if tuple(shape) != required:
        raise ArgumentError(
            f"$key must have shape {required}, got $value.", key=name, value=tuple(shape)
        )


def check_indices(name: str, indices: IntegerArray, size: int) -> None:
    """Raise ``ValueError`` unless all ``indices``, of any shape, are in ``range(size)``."""
    if indices.size and (indices.min() < 0 or indices.max() >= size):
        raise ArgumentError(f"All values of $key must be in the range [0, {size}).", key=name)


def sorted_quantiles(ordered: FloatArray, levels: Sequence[float]) -> list[float]:
    """Return ``np.quantile`` of finite values in ascending order, shape (num_values,).

    NumPy's function has a large cost per call, which a wide table would pay for every column.

    >>> sorted_quantiles(np.array([0.0, 1.0, 5.0]), [0, 0.25, 0.875, 1])
    [0.0, 0.5, 4.0, 5.0]
    """
    last = len(ordered) - 1
    quantiles = []
    for level in levels:
        index, fraction = divmod(last * level, 1)
        low = ordered.item(int(index))
        high = ordered.item(min(int(index) + 1, last))
        # Starting from the nearer value gives NumPy's rounding.
        if fraction < 0.5:
            quantiles.append(low + (high - low) * fraction)
        else:
            quantiles.append(high - (high - low) * (1 - fraction))
    return quantiles


def median_by_weight(weights: FloatArray, values: FloatArray) -> Float64Array:
    """Return the weighted median of ``values``, shape (..., count), over their last axis.

    ``weights`` has as many axes, and is broadcast to that shape.

    >>> median_by_weight(np.array([1.0, 1.0, 2.0]), np.array([0.0, 1.0, 4.0])).round(3)
    np.float64(2.5)
    """
    shares = np.ascontiguousarray(weights / weights.sum(axis=-1, keepdims=True, dtype=np.float64))
    values = np.ascontiguousarray(values)
    if (shares != shares[..., :1]).any():  # equal weights need no argsort, which dominates the cost
        shares = np.take_along_axis(shares, values.argsort(axis=-1), axis=-1)
    # Trimming almost half of the weight from each end leaves the middle value, or the mean of two.
    trim = 0.5 - 1e-9
    kept = np.diff(shares.cumsum(axis=-1).clip(trim, 1 - trim), axis=-1, prepend=trim)
    return np.asarray((kept * np.sort(values, axis=-1)).sum(axis=-1) / kept.sum(axis=-1))
