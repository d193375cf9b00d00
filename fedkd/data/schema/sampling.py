"""Random values that satisfy a column of a schema."""

from __future__ import annotations

import math

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd.data.schema.model import Column


def sample_column(column: Column, count: int, rng: np.random.Generator) -> AnyArray | None:
    """Draw cells uniformly from a column's categories, or from its typical or valid range.

    A skewed column is drawn uniformly on a cube-root scale.

    Args:
        column: The column, whose declaration is all that the result depends on.
        count: Number of cells.
        rng: The source of randomness.

    Returns:
        Cells as :func:`apply_schema` returns them, shape (count,), or None if the column has
        neither categories nor a finite range.
    """
    if not column.is_numeric:
        return rng.choice(np.array(column.levels, object), count) if column.levels else None
    low, high = column.typical_bounds or column.bounds
    if not math.isfinite(high - low):
        return None
    fractions = rng.random(count) ** (3 if column.skewed else 1)
    if column.type in ("number", "datetime"):
        return low + fractions * (high - low)
    return np.minimum(np.floor(low + fractions * (high - low + 1)), high)
