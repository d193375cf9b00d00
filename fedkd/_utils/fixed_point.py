"""Integer vectors of bounded norm, to which discrete noise and masks can be added."""

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array

FIXED_POINT_NORM = 2**12  # A sensitivity at which rounding errors are negligible.


def scale_to_norm(values: Float64Array | Int64Array, norm: float) -> Int64Array:
    """Scale the last axis to an L2 norm just below ``norm``, and round toward zero to integers.

    Args:
        values: Vectors, shape (..., dim). The result has the same shape.
        norm: Bound on the L2 norm of each result.
    """
    lengths = np.linalg.norm(values, axis=-1, keepdims=True).clip(1e-100)
    return np.asarray(values / lengths * (norm - 0.01)).astype(np.int64)
