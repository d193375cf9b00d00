"""Calibration: whether a label that is given 80 % is right in 80 % of cases."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.metrics.checks import check_predictions

NUM_BINS = 15
PROB_FLOOR = 1e-12


@dataclass(frozen=True)
class CalibrationCurve:
    """Confidence in the most probable label against its accuracy, in bins of equal width.

    Attributes:
        edges: borders of the bins (lower, upper], (bins + 1,).
        counts: number of predictions in each bin, (bins,).
        confidence: their mean largest probability, NaN in an empty bin, (bins,).
        accuracy: share of them that are right, NaN in an empty bin, (bins,).
    """

    edges: Float64Array
    counts: Int64Array
    confidence: Float64Array
    accuracy: Float64Array


def negative_log_likelihood(probs: Float64Array, y_true: Int64Array) -> float:
    """Return the mean over rows of −ln max(s_y, 1e-12), in nats; lower is better.

    ``probs`` s (n, labels) are the predictions, ``y_true`` y (n,) the true labels.
    """
    check_predictions(probs, y_true)
    return float(np.mean(-np.log(np.maximum(probs[np.arange(len(y_true)), y_true], PROB_FLOOR))))


def calibration_curve(
    probs: Float64Array, y_true: Int64Array, num_bins: int = NUM_BINS
) -> CalibrationCurve:
    """Return the bins of a reliability diagram (Guo et al., ICML 2017, section 2)."""
    check_predictions(probs, y_true)
    edges = np.linspace(0.0, 1.0, num_bins + 1)
    confidence = probs.max(axis=1)
    correct = (probs.argmax(axis=1) == y_true).astype(np.float64)
    place = np.searchsorted(edges[1:-1], confidence, side="left")
    rows = np.bincount(place, minlength=num_bins)
    with np.errstate(invalid="ignore"):
        return CalibrationCurve(
            edges=edges,
            counts=rows,
            confidence=np.bincount(place, confidence, minlength=num_bins) / rows,
            accuracy=np.bincount(place, correct, minlength=num_bins) / rows,
        )


def expected_calibration_error(
    probs: Float64Array, y_true: Int64Array, num_bins: int = NUM_BINS
) -> float:
    """Return ECE = Σ_b (n_b / n) |accuracy_b − confidence_b| (Guo et al., ICML 2017, equation 3).

    The n rows of ``probs`` (n, labels) and ``y_true`` (n,) lie in the bins of :func:`calibration_curve`.
    """
    diagram = calibration_curve(probs, y_true, num_bins)
    present = diagram.counts > 0
    gap = np.abs(diagram.accuracy[present] - diagram.confidence[present])
    return float(np.sum(diagram.counts[present] * gap) / len(y_true))
