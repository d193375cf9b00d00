"""Classification metrics from sums over samples, which can be added across sites.

Averages of per-site AUROC or F1 are not those of the pooled samples, and cannot be masked or
noised. Counts and histograms can (Cormode and Markov, PVLDB 16(11), 2023).
"""

import math
from collections.abc import Mapping

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.metrics.risk import binary_scores, squared_errors
from fedkd.metrics.site_scores import MIN_EVENTS

UNIT = 1024  # the most that one sample adds to a value
MAX_NLL = 10.0  # nats
LOGIT_EDGES = np.linspace(-6, 6, 33)  # The outer bins also take all logits beyond them.
_LOGIT_CENTERS = (LOGIT_EDGES[:-1] + LOGIT_EDGES[1:]) / 2
TOTALS = ("count", "correct", "nll", "brier", "risk")
# A sample changes the totals, three class counts and one risk bin.
SENSITIVITY = UNIT * math.sqrt(len(TOTALS) + 4)

Sums = Mapping[str, Float64Array | Int64Array]


def sum_shapes(num_classes: int) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the result of :func:`sum_scores`.

    ``classes`` has the true, predicted and correct counts, and ``risks`` a histogram of the second
    class's logit for each label. ``noise`` is 0 for exact sums, and otherwise lets sites add up the
    variance of :mod:`fedkd.federation.releases.metric_noise`.
    """
    shapes = {"totals": (len(TOTALS),), "classes": (3, num_classes), "noise": (1,)}
    return shapes | ({"risks": (2, len(LOGIT_EDGES) - 1)} if num_classes == 2 else {})


def sum_scores(
    probs: Float64Array, y_true: Int64Array, sample_weight: Float64Array | None = None
) -> dict[str, Int64Array]:
    """Sum what :func:`scores_from_sums` needs over one site's samples, in multiples of 1/1024.

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        sample_weight: Weights of any sign, shape (num_samples,). Without them, one sample has an L2
            norm of at most ``SENSITIVITY``, which suits differential privacy.

    Returns:
        Arrays with the shapes of :func:`sum_shapes`.

    Example:
        >>> sites = [sum_scores(np.tile([1 - p, p], (10, 1)), np.full(10, y)) for p, y in
        ...          [(0.2, 0), (0.7, 1)]]
        >>> scores_from_sums({name: sites[0][name] + sites[1][name] for name in sites[0]})["auroc"]
        1.0
    """
    num_samples, num_classes = probs.shape
    weights = np.ones(num_samples) if sample_weight is None else sample_weight
    predicted = probs.argmax(axis=1)
    is_correct = predicted == y_true
    risk = probs[:, 1] if num_classes == 2 else np.zeros(num_samples)
    nll = -np.log(np.maximum(probs[np.arange(num_samples), y_true], math.exp(-MAX_NLL)))
    brier = squared_errors(probs, y_true) / _max_brier(num_classes)
    terms = UNIT * np.clip([np.ones(num_samples), is_correct, nll / MAX_NLL, brier, risk], 0, 1)
    counted = ((y_true, weights), (predicted, weights), (y_true, weights * is_correct))
    classes = [np.bincount(labels, values, num_classes) for labels, values in counted]
    sums = {
        "totals": terms.round() @ weights,  # Rounding the sum would raise the sensitivity.
        "classes": UNIT * np.array(classes, np.float64),
        "noise": np.zeros(1),
    }
    if num_classes == 2:
        num_bins = len(LOGIT_EDGES) - 1
        bins = np.searchsorted(scipy.special.expit(LOGIT_EDGES[1:-1]), risk)
        counts = np.bincount(y_true * num_bins + bins, weights, 2 * num_bins)
        sums["risks"] = UNIT * counts.reshape(2, -1).astype(np.float64)
    return {name: values.round().astype(np.int64) for name, values in sums.items()}


def scores_from_sums(sums: Sums, positive: int = 1) -> dict[str, float]:
    """Compute metrics from the sum of :func:`sum_scores` over sites, which may be noisy.

    The AUROC, average precision and slope treat the samples of a risk bin as ties.

    Args:
        sums: Arrays with the shapes of :func:`sum_shapes`.
        positive: Index of the event among two classes.

    Returns:
        ``num_samples``, and those of accuracy, macro-F1, NLL and the fields of
        :class:`~fedkd.metrics.risk.RiskScores` that the sums determine.
    """
    count, correct, nll, brier, risk = (float(value) / UNIT for value in sums["totals"])
    if count <= 0:
        return {"num_samples": 0}
    classes = np.asarray(sums["classes"], np.float64) / UNIT
    scores = {
        "num_samples": count,
        "accuracy": _share(correct, count),
        "nll": _share(nll, count) * MAX_NLL,
        "brier": _share(brier, count) * _max_brier(classes.shape[1]),
    }
    scores |= _class_scores(classes)
    if "risks" in sums:
        histograms = np.asarray(sums["risks"], np.float64) / UNIT
        scores |= _risk_scores(histograms, classes[0], risk, positive)
    return scores


def _class_scores(classes: Float64Array) -> dict[str, float]:
    """Return the macro-F1 and balanced accuracy."""
    support, predicted, correct = classes.clip(min=0)
    occurs = support > 0
    if not occurs.any():
        return {}
    f1 = 2 * correct[occurs] / (support + predicted)[occurs]
    return {
        "macro_f1": float(np.mean(f1.clip(max=1))),
        "balanced_accuracy": float(np.mean((correct[occurs] / support[occurs]).clip(max=1))),
    }


def _risk_scores(
    histograms: Float64Array, support: Float64Array, risk: float, positive: int
) -> dict[str, float]:
    """Return the metrics for two classes, given the class sizes and the second one's total risk."""
    # Clipping each noisy count would add mass to the empty bins, so fit the cumulative counts.
    totals = [scipy.optimize.isotonic_regression(row.cumsum()).x.clip(min=0) for row in histograms]
    counts = np.diff(totals, prepend=0)
    if min(counts.sum(axis=1).min(), support.min()) < MIN_EVENTS:
        return {}
    labels, bins = np.nonzero(counts > 0)
    centers = _LOGIT_CENTERS[bins]
    risks = scipy.special.expit(centers if positive else -centers)
    scores = binary_scores(risks, labels == positive, counts[labels, bins])
    # The fit still leaves some noise in the outer bins, which would lower these two.
    scores["auroc"] = _signed_auroc(histograms)
    if scores["calibration_slope"] is not None:
        scores["calibration_slope"] = _signed_slope(histograms)
    expected = risk if positive else support.sum() - risk
    scores["predicted_observed"] = float(max(expected, 0) / support[positive])
    return {name: value for name, value in scores.items() if value is not None}


def _signed_auroc(histograms: Float64Array) -> float | None:
    """Count the concordant pairs of noisy histograms, shape (2, num_bins), without clipping."""
    first, second = histograms
    if min(first.sum(), second.sum()) <= 0:
        return None
    return _share(float(second @ (first.cumsum() - first / 2)), float(first.sum() * second.sum()))


def _signed_slope(histograms: Float64Array) -> float | None:
    """Solve the likelihood equations of the calibration line, which are linear in noisy counts."""
    design = np.stack([np.ones_like(_LOGIT_CENTERS), _LOGIT_CENTERS])

    def gradient(coef: Float64Array) -> Float64Array:
        fitted = scipy.special.expit(coef @ design)
        return np.asarray(design @ (histograms[1] - fitted * histograms.sum(axis=0)))

    solution = scipy.optimize.root(gradient, np.zeros(2))
    return float(solution.x[1]) if solution.success else None


def _max_brier(num_classes: int) -> int:
    return 1 if num_classes == 2 else 2


def _share(total: float, count: float) -> float:
    return min(max(total / count, 0.0), 1.0)
