"""Cost-sensitive metrics that account for the distance between classes."""

import numpy as np
from numpy.typing import ArrayLike

from fedkd._utils.array_checks import as_array, check_distributions
from fedkd._utils.arrays import Float64Array, Int64Array, check_indices, check_shape
from fedkd.columns.alignment import align, class_axis
from fedkd.errors import ArgumentError


def semantic_distance(probs: ArrayLike, y_true: ArrayLike, coordinates: ArrayLike) -> float:
    """Compute the Semantic Distance of Bhardwaj et al. (KNOT, COLING 2022); lower is better.

    SemD = (1/|Y|) Σ_{y∈Y} mean_{x: y(x)=y} ‖Σ_c s_c(x) e_c − e_{y(x)}‖₂, where Y is the set of
    classes in ``y_true``. Unlike in :func:`wasserstein_error`, errors on opposite sides of the true
    class cancel. The metric favors confident predictions.

    Args:
        probs: Predicted probabilities s, shape (num_samples, num_classes).
        y_true: True labels y, shape (num_samples,).
        coordinates: Class coordinates e, shape (num_classes, dim) or (num_classes,). A Series,
            DataFrame or dict is matched with the columns of ``probs``.

    Raises:
        ValueError: If ``probs`` are not probabilities, a label is invalid or the shapes differ.

    Example:
        >>> semantic_distance([[0.5, 0.5, 0.0], [0.0, 0.0, 1.0]], [0, 2], coordinates=[1, 2, 3])
        0.25
    """
    given = probs
    probs = as_array("probs", probs)
    y_true = as_array("y_true", y_true)
    if probs.ndim != 2 or not probs.size:
        message = "$key must have non-empty shape (num_samples, num_classes), got $value."
        raise ArgumentError(message, key="probs", value=probs.shape)
    check_distributions("probs", probs)
    check_shape("y_true", y_true.shape, probs.shape[:1])
    if y_true.dtype.kind not in "iu":
        raise ArgumentError("$key must contain integer class indices.", key="y_true")
    check_indices("y_true", y_true, probs.shape[1])
    coordinates = align("coordinates", coordinates, class_axis(given))
    coordinates = as_array("coordinates", coordinates).astype(np.float64)
    check_shape("coordinates", coordinates.shape, (probs.shape[1], *coordinates.shape[1:2]))
    if not np.isfinite(coordinates).all():
        raise ArgumentError("$key contains NaN or infinity.", key="coordinates")
    coordinates = coordinates.reshape(len(coordinates), -1)
    is_hollow = np.array_equal(np.sign(coordinates), 1 - np.eye(len(coordinates)))
    if is_hollow and np.allclose(coordinates, coordinates.T) and len(np.unique(coordinates)) > 2:
        raise ArgumentError("$key must be class positions, not a cost matrix.", key="coordinates")
    # Without renormalization, half-precision errors grow with the distance from the origin.
    expected = probs @ coordinates / probs.sum(axis=1, keepdims=True, dtype=np.float64)
    distance = np.linalg.norm(expected - coordinates[y_true], axis=1)
    counts = np.bincount(y_true)
    present = counts > 0
    return float(np.mean(np.bincount(y_true, distance)[present] / counts[present]))


def wasserstein_error(probs: Float64Array, y_true: Int64Array, cost: Float64Array) -> float:
    """Compute the mean 1-Wasserstein distance to the true label; lower is better.

    W₁(s, δ_y) = Σ_c s_c C_{yc} in the unit of C, since all mass must move to the true class.

    Args:
        probs: Predicted probabilities s, shape (num_samples, num_classes).
        y_true: True labels y, shape (num_samples,).
        cost: Ground cost C[true, predicted], shape (num_classes, num_classes).
    """
    return float(np.mean(np.einsum("nc,nc->n", probs, cost[y_true])))
