"""Classification metrics from sums over samples, which can be added across sites.

Averages of per-site AUROC or F1 are not those of the pooled samples, and cannot be masked or
noised. Counts and histograms can (Cormode and Markov, PVLDB 16(11), 2023).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.metrics.calibration import NUM_BINS
from fedkd.metrics.intervals import NORMAL_QUANTILE
from fedkd.metrics.risk import binary_scores, squared_errors
from fedkd.metrics.sites import MIN_EVENTS

UNIT = 1024  # the most that one sample adds to a value
MAX_NLL = 10.0  # nats
MIN_CELL_SIZE = 5
LOGIT_EDGES = np.linspace(-6, 6, 33)  # The outer bins also take all logits beyond them.
TOTALS = ("count", "correct", "nll", "brier", "risk")
# A sample changes the totals, three class counts, one confidence bin and one risk bin.
SENSITIVITY = UNIT * math.sqrt(len(TOTALS) + 5)
MAX_WITHHELD_SHARE = 0.05  # of the smallest class, beyond which class counts are too incomplete
NUM_NOISE_DRAWS = 40
MAX_NOISE_ERROR = 0.15  # A metric with a wider interval says nothing.
MAX_RATIO_ERROR = 0.5  # the same for the slope and predicted over observed
_RATIOS = ("calibration_slope", "predicted_observed")

Sums = Mapping[str, Float64Array | Int64Array]


def sum_shapes(num_classes: int) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the result of :func:`sum_scores`.

    ``classes`` has the true, predicted and correct counts, ``confidence`` the sum of accuracy minus
    confidence in each bin, and ``risks`` a histogram of the second class's logit for each label.
    """
    shapes = {"totals": (len(TOTALS),), "classes": (3, num_classes), "confidence": (NUM_BINS,)}
    return shapes | ({"risks": (2, len(LOGIT_EDGES) - 1)} if num_classes == 2 else {})


def sum_scores(
    probs: Float64Array, y_true: Int64Array, *, suppress: bool = True, groups: Sequence[str] = ()
) -> dict[str, Int64Array]:
    """Sum what :func:`scores_from_sums` needs over one site's samples, in multiples of 1/1024.

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        suppress: Whether to merge or omit bins and classes with fewer than 5 people, and to round
            means to three decimals. Otherwise, one sample has an L2 norm of at most
            ``SENSITIVITY``, which suits differential privacy.
        groups: The ID of each sample's person, if any.

    Returns:
        Arrays with the shapes of :func:`sum_shapes`.

    Example:
        >>> sites = [sum_scores(np.tile([1 - p, p], (10, 1)), np.full(10, y)) for p, y in
        ...          [(0.2, 0), (0.7, 1)]]
        >>> scores_from_sums({name: sites[0][name] + sites[1][name] for name in sites[0]})["auroc"]
        1.0
    """
    num_samples, num_classes = probs.shape
    people = np.unique(groups, return_inverse=True)[1] if len(groups) else np.arange(num_samples)
    predicted = probs.argmax(axis=1)
    is_correct = predicted == y_true
    confidence = probs.max(axis=1)
    risk = probs[:, 1] if num_classes == 2 else np.zeros(num_samples)
    nll = -np.log(np.maximum(probs[np.arange(num_samples), y_true], math.exp(-MAX_NLL)))
    brier = squared_errors(probs, y_true) / _max_brier(num_classes)
    terms = UNIT * np.clip([np.ones(num_samples), is_correct, nll / MAX_NLL, brier, risk], 0, 1)
    gaps = UNIT * np.clip(is_correct - confidence, -1, 1)
    confidence_bins = np.searchsorted(np.linspace(0, 1, NUM_BINS + 1)[1:-1], confidence)
    risk_bins = np.searchsorted(scipy.special.expit(LOGIT_EDGES[1:-1]), risk)
    num_risk_bins = len(LOGIT_EDGES) - 1
    if suppress:
        confidence_bins = _merge_small_bins(confidence_bins, people, 0, NUM_BINS)
        risk_bins = _merge_small_bins(risk_bins, people, 0, num_risk_bins)
    else:  # Rounding a sum would raise the sensitivity.
        terms = terms.round()
        gaps = gaps.round()
    counted = (y_true, predicted, y_true[is_correct])
    sums = {
        "totals": terms.sum(axis=1),
        "classes": UNIT * np.array([np.bincount(c, minlength=num_classes) for c in counted], float),
        "confidence": np.bincount(confidence_bins, gaps, NUM_BINS).astype(np.float64),
    }
    if num_classes == 2:
        counts = np.bincount(y_true * num_risk_bins + risk_bins, minlength=2 * num_risk_bins)
        sums["risks"] = UNIT * counts.reshape(2, -1).astype(np.float64)
    if suppress:
        _suppress(sums, y_true, predicted, people)
    return {name: values.round().astype(np.int64) for name, values in sums.items()}


def scores_from_sums(sums: Sums, positive: int = 1) -> dict[str, float]:
    """Compute metrics from the sum of :func:`sum_scores` over sites, which may be noisy.

    The AUROC, average precision and slope treat the samples of a risk bin as ties.

    Args:
        sums: Arrays with the shapes of :func:`sum_shapes`.
        positive: Index of the event among two classes.

    Returns:
        ``num_samples``, and those of accuracy, macro-F1, NLL, ECE and the fields of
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
    if classes.any() or sums["confidence"].any():
        scores["ece"] = _share(float(np.abs(sums["confidence"]).sum()) / UNIT, count)
    scores |= _class_scores(classes, count)
    if "risks" in sums:
        histograms = np.asarray(sums["risks"], np.float64) / UNIT
        scores |= _risk_scores(histograms, classes[0], risk, positive)
    return scores


def scores_with_noise(
    sums: Sums, stddev: float, positive: int = 1
) -> tuple[dict[str, float], dict[str, float]]:
    """Return the metrics that stand out from the noise, and the noise's 95% half-widths.

    The half-widths come from a parametric bootstrap, and do not include sampling error. The ECE is
    left out, since noise only raises it.

    Args:
        sums: The noisy sum of :func:`sum_scores` over sites.
        stddev: Standard deviation of the noise in each value.
        positive: Index of the event among two classes.
    """
    scores = scores_from_sums(sums, positive)
    if not stddev:
        return scores, {}
    rng = np.random.default_rng(0)
    draws = [
        scores_from_sums(
            {name: rng.normal(values, stddev) for name, values in sums.items()}, positive
        )
        for _ in range(NUM_NOISE_DRAWS)
    ]
    errors = {}
    for name, value in scores.items():
        if name not in ("num_samples", "ece") and all(name in draw for draw in draws):
            # Unlike their standard deviation, this includes the bias that noise causes.
            deviations = [draw[name] - value for draw in draws]
            error = NORMAL_QUANTILE * float(np.sqrt(np.mean(np.square(deviations))))
            if error <= (MAX_RATIO_ERROR if name in _RATIOS else MAX_NOISE_ERROR):
                errors[name] = error
    return {name: scores[name] for name in ("num_samples", *errors)}, errors


def _merge_small_bins(bins: Int64Array, people: Int64Array, start: int, stop: int) -> Int64Array:
    """Move samples to nearby bins in ``range(start, stop)``, until each has 5 people or none.

    A half with too few people joins the other half, as an empty one does, so the result does not
    show where these people were. Labels play no part, or merging would raise the AUROC.
    """
    middle = (start + stop) // 2
    is_left = bins < middle
    has_left, has_right = (_is_large(people[side]) for side in (is_left, ~is_left))
    if stop - start == 1 or not (has_left or has_right):
        return np.full_like(bins, middle)
    if not has_right:
        return _merge_small_bins(np.minimum(bins, middle - 1), people, start, middle)
    if not has_left:
        return _merge_small_bins(np.maximum(bins, middle), people, middle, stop)
    merged = np.empty_like(bins)
    merged[is_left] = _merge_small_bins(bins[is_left], people[is_left], start, middle)
    merged[~is_left] = _merge_small_bins(bins[~is_left], people[~is_left], middle, stop)
    return merged


def _suppress(
    sums: dict[str, Float64Array], y_true: Int64Array, predicted: Int64Array, people: Int64Array
) -> None:
    """Round the means and erase small counts, in place."""
    step = max(len(y_true), 1) * UNIT / 1000
    steps = step * np.array([1 / MAX_NLL, 1 / _max_brier(sums["classes"].shape[1]), 1])
    sums["totals"][2:] = (sums["totals"][2:] / steps).round() * steps
    sums["confidence"] = (sums["confidence"] / step).round() * step
    classes = sums["classes"]
    if classes.shape[1] > 2:  # With two classes, the total would give an erased count away.
        for label in range(classes.shape[1]):
            if not _is_large(people[y_true == label]):
                classes[[0, 2], label] = 0
            if not _is_large(people[predicted == label]):
                classes[[1, 2], label] = 0
    if not _is_large(people):
        for name in sums.keys() - {"totals"}:
            sums[name][...] = 0


def _class_scores(classes: Float64Array, count: float) -> dict[str, float]:
    """Return the macro-F1 and balanced accuracy, unless too many counts were withheld."""
    support, predicted, correct = classes.clip(min=0)
    occurs = support > 0
    if not occurs.any():
        return {}
    withheld = count - min(support.sum(), predicted.sum())
    is_exact = np.array_equal(classes, classes.round())  # Noisy counts are never suppressed.
    if is_exact and withheld > MAX_WITHHELD_SHARE * support[occurs].min():
        return {}
    seen = support + predicted > 0
    return {
        "macro_f1": float(np.mean((2 * correct[seen] / (support + predicted)[seen]).clip(max=1))),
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
    centers = (LOGIT_EDGES[bins] + LOGIT_EDGES[bins + 1]) / 2
    risks = scipy.special.expit(centers if positive else -centers)
    scores = binary_scores(risks, labels == positive, counts[labels, bins])
    expected = risk if positive else support.sum() - risk
    scores["predicted_observed"] = float(max(expected, 0) / support[positive])
    return {name: value for name, value in scores.items() if value is not None}


def _is_large(people: Int64Array) -> bool:
    return len(np.unique(people)) >= MIN_CELL_SIZE


def _max_brier(num_classes: int) -> int:
    return 1 if num_classes == 2 else 2


def _share(total: float, count: float) -> float:
    return min(max(total / count, 0.0), 1.0)
