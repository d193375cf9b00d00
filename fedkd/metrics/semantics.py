"""Cost-sensitive metrics that account for the distance between classes."""

from __future__ import annotations

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import DataError
from fedkd.metrics.checks import check_predictions


def semantic_distance(probs: Float64Array, y_true: Int64Array, coordinates: Float64Array) -> float:
    """Compute the Semantic Distance of Bhardwaj et al. (KNOT, COLING 2022); lower is better.

    SemD = (1/|Y|) Σ_{y∈Y} mean_{x: y(x)=y} ‖Σ_c s_c(x) e_c − e_{y(x)}‖₂, where Y is the set of
    classes in ``y_true``. Unlike in :func:`wasserstein_error`, errors on opposite sides of the true
    class cancel. The metric favors confident predictions.

    Args:
        probs: Predicted probabilities s, shape (num_samples, num_classes).
        y_true: True labels y, shape (num_samples,).
        coordinates: Class coordinates e, shape (num_classes, dim). The result has the same unit.
    """
    check_predictions(probs, y_true)
    if coordinates.ndim != 2 or len(coordinates) != probs.shape[1]:
        message = f"$key must have shape ({probs.shape[1]}, dim), got $value."
        raise DataError(message, key="coordinates", value=coordinates.shape)
    distance = np.linalg.norm(probs @ coordinates - coordinates[y_true], axis=1)
    counts = np.bincount(y_true)
    present = counts > 0
    return float(np.mean(np.bincount(y_true, distance)[present] / counts[present]))


def wasserstein_error(probs: Float64Array, y_true: Int64Array, cost: Float64Array) -> float:
    """Compute the mean 1-Wasserstein distance to the true label; lower is better.

    W₁(s, δ_y) = Σ_c s_c C_{cy} in the unit of C, since all mass must move to the true class.

    Args:
        probs: Predicted probabilities s, shape (num_samples, num_classes).
        y_true: True labels y, shape (num_samples,).
        cost: Ground cost C from predicted to true class, shape (num_classes, num_classes).
    """
    check_predictions(probs, y_true)
    shape = (probs.shape[1], probs.shape[1])
    if cost.shape != shape:
        raise DataError(f"$key must have shape {shape}, got $value.", key="cost", value=cost.shape)
    return float(np.mean(np.einsum("nc,cn->n", probs, cost[:, y_true])))
