"""Ground cost between classes for optimal transport (Bhardwaj et al., COLING 2022)."""

from collections.abc import Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Literal

import numpy as np
from numpy.typing import ArrayLike

from fedkd._utils.array_checks import as_array
from fedkd._utils.arrays import Float64Array
from fedkd.columns.alignment import align, find_labels
from fedkd.errors import ArgumentError

Geometry = Literal["onehot", "ordinal", "coordinates", "hybrid", "embedding", "matrix"]


@dataclass(frozen=True)
class LabelSpace:
    """The classes of a task and the ground cost between them.

    Attributes:
        names: Class names, in order.
        geometry: Geometry that the cost was built from.
        cost: Non-negative matrix with a zero diagonal, shape (num_classes, num_classes). Like every
            cost between classes and like a confusion matrix, it is indexed [true, predicted].
        coordinates: Class positions for the Semantic Distance metric, shape (num_classes, dim).
        warnings: Warnings about a degenerate cost.
    """

    names: tuple[str, ...]
    geometry: Geometry
    cost: Float64Array
    coordinates: Float64Array | None
    warnings: tuple[str, ...] = ()


def cost_matrix(positions: ArrayLike | Mapping[Any, Any], *, power: float = 1.0) -> Any:
    """Build the ground cost C_ij = ‖e_i − e_j‖^power from a position e_i for each class.

    Args:
        positions: Ordinal values, shape (num_classes,), or coordinates or embeddings, shape
            (num_classes, dim), in the order of the classifier's outputs.
        power: Exponent of the Euclidean distance. KNOT (Bhardwaj et al., 2022) uses 1.

    Returns:
        An array of shape (num_classes, num_classes). If ``positions`` is a Series, DataFrame or
        dict that names the classes, it is a DataFrame that keeps their names.

    Raises:
        TypeError: If ``positions`` cannot be converted to a numeric array.
        ValueError: If it is not a finite vector or matrix, or ``power`` is not positive.

    Example:
        >>> cost_matrix([1, 2, 5]).tolist()
        [[0.0, 1.0, 4.0], [1.0, 0.0, 3.0], [4.0, 3.0, 0.0]]
    """
    names = find_labels(positions)
    if names is not None:
        positions = align("positions", positions, names)
    points = as_array("positions", positions).astype(np.float64)
    if points.ndim not in (1, 2) or not points.size or not np.isfinite(points).all():
        raise ArgumentError("$key must be a finite, non-empty vector or matrix.", key="positions")
    if not 0 < power < np.inf:
        raise ArgumentError("$key must be positive, got $value.", key="power", value=power)
    points = points.reshape(len(points), -1)
    cost = np.stack([np.linalg.norm(point - points, axis=1) ** power for point in points])
    return cost if names is None else import_module("pandas").DataFrame(cost, names, names)
