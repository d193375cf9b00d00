"""Calibration metrics: negative log-likelihood, reliability diagrams and ECE.

All functions take ``probs`` of shape (num_samples, num_classes) and ``y_true`` (num_samples,).
"""

from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.metrics.checks import check_predictions

NUM_BINS = 15
PROB_FLOOR = 1e-12


@dataclass(frozen=True)
class CalibrationCurve:
    """Top-1 confidence and accuracy in equal-width confidence bins.

    Attributes:
        edges: Edges of the bins (lower, upper], shape (num_bins + 1,).
        counts: Number of predictions per bin, shape (num_bins,).
        confidence: Mean confidence per bin, or NaN if it is empty, shape (num_bins,).
        accuracy: Accuracy per bin, or NaN if it is empty, shape (num_bins,).
    """

    edges: Float64Array
    counts: Int64Array
    confidence: Float64Array
    accuracy: Float64Array


def negative_log_likelihood(probs: Float64Array, y_true: Int64Array) -> float:
    """Compute the mean negative log-likelihood in nats, with probabilities floored at 1e-12.

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).

    Raises:
        DataError: If there are no samples, a label is out of range, or the shapes do not match.
    """
    check_predictions(probs, y_true)
    return float(np.mean(-np.log(np.maximum(probs[np.arange(len(y_true)), y_true], PROB_FLOOR))))


def calibration_curve(
    probs: Float64Array, y_true: Int64Array, num_bins: int = NUM_BINS
) -> CalibrationCurve:
    """Return the bins of a reliability diagram (Guo et al., ICML 2017, section 2).

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        num_bins: Number of equally wide confidence bins on [0, 1].

    Returns:
        The size, mean confidence and accuracy of each bin. The means of an empty bin are NaN.

    Raises:
        DataError: If there are no samples, a label is out of range, or the shapes do not match.
    """
    check_predictions(probs, y_true)
    edges = np.linspace(0.0, 1.0, num_bins + 1)
    confidence = probs.max(axis=1)
    correct = (probs.argmax(axis=1) == y_true).astype(np.float64)
    bins = np.searchsorted(edges[1:-1], confidence, side="left")
    counts = np.bincount(bins, minlength=num_bins)
    with np.errstate(invalid="ignore"):
        return CalibrationCurve(
            edges=edges,
            counts=counts,
            confidence=np.bincount(bins, confidence, minlength=num_bins) / counts,
            accuracy=np.bincount(bins, correct, minlength=num_bins) / counts,
        )


def expected_calibration_error(
    probs: Float64Array, y_true: Int64Array, num_bins: int = NUM_BINS
) -> float:
    """Compute ECE = Σ_b (n_b / n) |accuracy_b − confidence_b| (Guo et al., ICML 2017, eq. 3).

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        num_bins: Number of equally wide confidence bins on [0, 1].

    Raises:
        DataError: If there are no samples, a label is out of range, or the shapes do not match.
    """
    diagram = calibration_curve(probs, y_true, num_bins)
    present = diagram.counts > 0
    gap = np.abs(diagram.accuracy[present] - diagram.confidence[present])
    return float(np.sum(diagram.counts[present] * gap) / len(y_true))
