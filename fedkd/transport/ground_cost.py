"""Ground cost between classes for optimal transport (Bhardwaj et al., COLING 2022)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike

from fedkd._utils.array_checks import as_array
from fedkd._utils.arrays import Float64Array
from fedkd.errors import ArgumentError

Geometry = Literal["onehot", "ordinal", "coordinates", "hybrid", "embedding", "matrix"]


@dataclass(frozen=True)
class LabelSpace:
    """The classes of a task and the ground cost between them.

    Attributes:
        names: Class names, in order.
        geometry: Geometry that the cost was built from.
        cost: Symmetric, non-negative matrix with a zero diagonal, shape (num_classes, num_classes).
        coordinates: Class positions for the Semantic Distance metric, shape (num_classes, dim).
        warnings: Warnings about a degenerate cost.
    """

    names: tuple[str, ...]
    geometry: Geometry
    cost: Float64Array
    coordinates: Float64Array | None
    warnings: tuple[str, ...] = ()


def cost_matrix(positions: ArrayLike, *, power: float = 1.0) -> Float64Array:
    """Build the ground cost C_ij = ‖e_i − e_j‖^power from a position e_i for each class.

    Args:
        positions: Ordinal values, shape (num_classes,), or coordinates or embeddings, shape
            (num_classes, dim), in the order of the classifier's outputs.
        power: Exponent of the Euclidean distance. KNOT (Bhardwaj et al., 2022) uses 1.

    Returns:
        An array of shape (num_classes, num_classes).

    Raises:
        TypeError: If ``positions`` cannot be converted to a numeric array.
        ValueError: If it is not a finite vector or matrix, or ``power`` is not positive.

    Example:
        >>> cost_matrix([1, 2, 5]).tolist()
        [[0.0, 1.0, 4.0], [1.0, 0.0, 3.0], [4.0, 3.0, 0.0]]
    """
    points = as_array("positions", positions).astype(np.float64)
    if points.ndim not in (1, 2) or not points.size or not np.isfinite(points).all():
        raise ArgumentError("$key must be a finite, non-empty vector or matrix.", key="positions")
    if not 0 < power < np.inf:
        raise ArgumentError("$key must be positive, got $value.", key="power", value=power)
    points = points.reshape(len(points), -1)
    return np.stack([np.linalg.norm(point - points, axis=1) ** power for point in points])
