"""The trade-off between the fraction of samples that a classifier answers and their accuracy.

This is selective classification by the highest probability (Geifman and El-Yaniv, NeurIPS 2017).
"""

import math

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd.errors import ArgumentError

MIN_ANSWERED = 20  # A few of the surest samples reach any accuracy by chance.


def coverage_and_accuracy(
    probs: FloatArray, y_true: Int64Array, thresholds: Float64Array
) -> tuple[Int64Array, Float64Array]:
    """Return how many samples reach each threshold, and their accuracy, which is NaN for none.

    Args:
        probs: Class probabilities, shape (num_samples, num_classes).
        y_true: Class indices, shape (num_samples,).
        thresholds: On the highest probability, shape (num_thresholds,) like both results.

    Example:
        >>> probs = np.array([[0.9, 0.1], [0.6, 0.4]])
        >>> coverage_and_accuracy(probs, np.array([0, 1]), np.array([0.5, 0.9]))
        (array([2, 1]), array([0.5, 1. ]))
    """
    confidence = probs.max(axis=1)
    order = np.argsort(-confidence)
    counts = np.searchsorted(-confidence[order], -thresholds, side="right")
    hits = np.append(0, np.cumsum((probs.argmax(axis=1) == y_true)[order]))
    with np.errstate(invalid="ignore"):
        return counts, hits[counts] / counts


def threshold_for_accuracy(probs: FloatArray, y_true: Int64Array, accuracy: float) -> float:
    """Return the lowest threshold at which 20 or more answered samples have an ``accuracy``.

    Args:
        probs: Class probabilities, shape (num_samples, num_classes).
        y_true: Class indices, shape (num_samples,).
        accuracy: The wanted accuracy, from 0 to 1.

    Raises:
        ValueError: If there are too few samples, or no threshold reaches ``accuracy``.
    """
    if len(y_true) < MIN_ANSWERED:
        message = f"A threshold needs {MIN_ANSWERED} labeled samples, but $key has $value."
        raise ArgumentError(message, key="y", value=len(y_true))
    # Midpoints leave room for rounding, which can differ between batches and machines.
    levels = np.unique(probs.max(axis=1)).astype(np.float64)
    thresholds = np.append(0.0, (levels[:-1] + levels[1:]) / 2)
    counts, accuracies = coverage_and_accuracy(probs, y_true, thresholds)
    accuracies = accuracies[counts >= MIN_ANSWERED]
    if accuracies.max() >= accuracy:
        return float(thresholds[np.argmax(accuracies >= accuracy)])
    best = accuracies.argmax()
    reachable = math.floor(1000 * accuracies[best]) / 1000
    raise ArgumentError(
        f"No threshold gives an $key of $value on {MIN_ANSWERED} or more of these samples. The "
        f"best is {reachable}, at a threshold of {thresholds[best]:.3f}, which answers "
        f"{counts[best]:,} of {len(y_true):,}.",
        key="accuracy",
        value=accuracy,
        code="unreachable_accuracy",
        hint=f"Pass `accuracy={reachable}` or less.",
    )
