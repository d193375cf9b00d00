"""How far a prediction lies from the truth, where some mistakes are worse than others."""

from __future__ import annotations

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import DataError, expected
from fedkd.metrics.checks import check_predictions


def semantic_distance(probs: Float64Array, y_true: Int64Array, coordinates: Float64Array) -> float:
    """Return the Semantic Distance of Bhardwaj et al. (KNOT, COLING 2022); lower is better.

    SemD = (1/|Y|) Σ_{y∈Y} mean_{x: y(x)=y} ‖Σ_c s_c(x) e_c − e_{y(x)}‖₂, where Y are the labels
    present in the truth. Two mistakes on either side of the truth cancel (unlike in
    :func:`wasserstein_error`), and confident predictions score better than unsure ones.

    Args:
        probs: predicted probabilities s, (n, labels).
        y_true: true labels y, (n,).
        coordinates: a point e for each label, (labels, d); the distance is in their unit.
    """
    check_predictions(probs, y_true)
    if coordinates.ndim != 2 or len(coordinates) != probs.shape[1]:
        raise DataError(
            expected(
                "coordinates.shape",
                coordinates.shape,
                f"equal ({probs.shape[1]}, d)",
                "one point for each label",
            )
        )
    distance = np.linalg.norm(probs @ coordinates - coordinates[y_true], axis=1)
    rows = np.bincount(y_true)
    present = rows > 0
    return float(np.mean(np.bincount(y_true, distance)[present] / rows[present]))


def wasserstein_error(probs: Float64Array, y_true: Int64Array, cost: Float64Array) -> float:
    """Return the mean 1-Wasserstein distance of predictions from the truth; lower is better.

    W₁(s, δ_y) = Σ_c s_c C_{cy}: all mass must go to the true label, so no solver is needed.

    Args:
        probs: predicted probabilities s, (n, labels).
        y_true: true labels y, (n,).
        cost: ground cost C from prediction to truth, (labels, labels); the result is in its unit.
    """
    check_predictions(probs, y_true)
    labels = probs.shape[1]
    if cost.shape != (labels, labels):
        raise DataError(
            expected(
                "cost.shape", cost.shape, f"equal {(labels, labels)}", "one row for each label"
            )
        )
    return float(np.mean(np.einsum("nc,cn->n", probs, cost[:, y_true])))
