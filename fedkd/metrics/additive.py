"""Classification metrics from sums over samples, which can be added across sites.

Averages of per-site AUROC or F1 are not those of the pooled samples, and cannot be masked or
noised. Counts and histograms can (Cormode and Markov, PVLDB 16(11), 2023).

Without DP, two layers of zero-mean noise hide small cells. Most sums reveal the class sizes if the
model is constant or perfect, so independent noise in each would average out. The samples of each
class are therefore first reweighted to a noisy class size, which is the same for every model. Then
each cell gets noise of its own, which hides where a class's few samples are.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.generators.perturbation import COUNT_NOISE, Perturbation
from fedkd.metrics.intervals import NORMAL_QUANTILE
from fedkd.metrics.risk import binary_scores, positive_class, squared_errors
from fedkd.metrics.sites import MIN_EVENTS

UNIT = 1024  # the most that one sample adds to a value
MAX_NLL = 10.0  # nats
LOGIT_EDGES = np.linspace(-6, 6, 33)  # The outer bins also take all logits beyond them.
_LOGIT_CENTERS = (LOGIT_EDGES[:-1] + LOGIT_EDGES[1:]) / 2
TOTALS = ("count", "correct", "nll", "brier", "risk")
# A sample changes the totals, three class counts and one risk bin.
SENSITIVITY = UNIT * math.sqrt(len(TOTALS) + 4)
ERROR_NLL = (
    2.0  # nats of a typical misclassification, which the noise in the NLL counts as a person
)
# One person's effect on each total. The count ignores the class, and stays exact.
_PERSON_TOTALS = np.array([0, 1, ERROR_NLL / MAX_NLL, 1, 1])
NUM_NOISE_DRAWS = 40
_MAX_STDDEVS = 7  # Honest noise exceeds this less than once in 10^11 values.
MAX_NOISE_ERROR = 0.15  # A metric with a wider interval says nothing.
MAX_RATIO_ERROR = 0.5  # the same for the slope and predicted over observed
_RATIOS = ("calibration_slope", "predicted_observed")

Sums = Mapping[str, Float64Array | Int64Array]


def sum_shapes(num_classes: int) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the result of :func:`sum_scores`.

    ``classes`` has the true, predicted and correct counts, and ``risks`` a histogram of the second
    class's logit for each label. ``noise`` is the variance of the noise without DP, in multiples of
    ``COUNT_NOISE`` squared.
    """
    shapes = {"totals": (len(TOTALS),), "classes": (3, num_classes), "noise": (1,)}
    return shapes | ({"risks": (2, len(LOGIT_EDGES) - 1)} if num_classes == 2 else {})


def sum_scores(
    probs: Float64Array,
    y_true: Int64Array,
    perturbation: Perturbation | None,
    groups: Sequence[str] = (),
) -> dict[str, Int64Array]:
    """Sum what :func:`scores_from_sums` needs over one site's samples, in multiples of 1/1024.

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        perturbation: The source of the noise that hides small cells. With None, the sums are exact
            and one sample has an L2 norm of at most ``SENSITIVITY``, which suits DP.
        groups: The ID of each sample's person, if any. The noise grows with the largest number of
            samples that one person has.

    Returns:
        Arrays with the shapes of :func:`sum_shapes`.

    Example:
        >>> sites = [sum_scores(np.tile([1 - p, p], (10, 1)), np.full(10, y), None) for p, y in
        ...          [(0.2, 0), (0.7, 1)]]
        >>> scores_from_sums({name: sites[0][name] + sites[1][name] for name in sites[0]})["auroc"]
        1.0
    """
    sums = _weighted_sums(probs, y_true, np.ones(len(y_true)))
    if perturbation is not None and len(y_true):
        rows_per_person = max(Counter(groups).values(), default=1)
        stddev = COUNT_NOISE * rows_per_person
        exact = np.concatenate([[stddev], *(values.ravel() for values in sums.values())])
        normal = perturbation.normal("evaluation cells", exact)[1:]
        sums = _reweighted_sums(probs, y_true, perturbation, stddev)
        sums = _with_cell_noise(sums, stddev * normal, _PERSON_TOTALS)
        sums["noise"] = np.array([rows_per_person**2], np.float64)
    return {name: values.round().astype(np.int64) for name, values in sums.items()}


def scores_from_sums(sums: Sums) -> dict[str, float]:
    """Compute metrics from the sum of :func:`sum_scores` over sites, which may be noisy.

    The AUROC, average precision and slope treat the samples of a risk bin as ties.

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
        scores |= _risk_scores(np.asarray(sums["risks"], np.float64) / UNIT, classes[0], risk)
    return scores


def scores_with_noise(sums: Sums, stddev: float) -> tuple[dict[str, float], dict[str, float]]:
    """Return the metrics that stand out from the noise, and the noise's 95% half-widths.

    The half-widths come from a parametric bootstrap, and do not include sampling error.

    Args:
        sums: The sum of :func:`sum_scores` over sites.
        stddev: Standard deviation of the DP noise in each value, or 0 without DP.
    """
    scores = scores_from_sums(sums)
    if not (stddev or sums["noise"].any()):
        return scores, {}
    rng = np.random.default_rng(0)
    draws = [scores_from_sums(_redraw(sums, stddev, rng)) for _ in range(NUM_NOISE_DRAWS)]
    errors = {}
    for name, value in scores.items():
        if name != "num_samples" and all(name in draw for draw in draws):
            # Unlike their standard deviation, this includes the bias that noise causes.
            deviations = [draw[name] - value for draw in draws]
            error = NORMAL_QUANTILE * float(np.sqrt(np.mean(np.square(deviations))))
            if error <= (MAX_RATIO_ERROR if name in _RATIOS else MAX_NOISE_ERROR):
                errors[name] = error
    return {name: scores[name] for name in ("num_samples", *errors)}, errors


def could_be_honest(sums: Sums) -> bool:
    """Return whether one site's sums without DP are within their noise of those of a test set."""
    count = float(sums["totals"][0])
    variance = float(sums["noise"][0])
    if count < 0 or not 0 <= variance <= (count / UNIT) ** 2:
        return False
    # A value has at most the noise of every class and of two cells.
    margin = _MAX_STDDEVS * UNIT * COUNT_NOISE * math.sqrt(variance * (len(sums["classes"][0]) + 2))
    counts = (values for name, values in sums.items() if name != "noise")
    return all(((values >= -margin) & (values <= count + margin)).all() for values in counts)


def _weighted_sums(
    probs: Float64Array, y_true: Int64Array, weights: Float64Array
) -> dict[str, Float64Array]:
    """Return the arrays of :func:`sum_shapes` for sample weights of shape (num_samples,)."""
    num_samples, num_classes = probs.shape
    predicted = probs.argmax(axis=1)
    is_correct = predicted == y_true
    risk = probs[:, 1] if num_classes == 2 else np.zeros(num_samples)
    nll = -np.log(np.maximum(probs[np.arange(num_samples), y_true], math.exp(-MAX_NLL)))
    brier = squared_errors(probs, y_true) / _max_brier(num_classes)
    terms = UNIT * np.clip([np.ones(num_samples), is_correct, nll / MAX_NLL, brier, risk], 0, 1)
    counted = ((y_true, weights), (predicted, weights), (y_true, weights * is_correct))
    sums = {
        "totals": terms.round() @ weights,  # Rounding the sum would raise the sensitivity.
        "classes": UNIT * np.array([np.bincount(*pair, num_classes) for pair in counted], float),
        "noise": np.zeros(1),
    }
    if num_classes == 2:
        num_bins = len(LOGIT_EDGES) - 1
        bins = np.searchsorted(scipy.special.expit(LOGIT_EDGES[1:-1]), risk)
        counts = np.bincount(y_true * num_bins + bins, weights, 2 * num_bins)
        sums["risks"] = UNIT * counts.reshape(2, -1).astype(np.float64)
    return sums


def _reweighted_sums(
    probs: Float64Array, y_true: Int64Array, perturbation: Perturbation, stddev: float
) -> dict[str, Float64Array]:
    """Sum with signed weights that give each class a noisy size, whatever the model predicts."""
    num_classes = probs.shape[1]
    sizes = np.bincount(y_true, minlength=num_classes)
    ascending = np.argsort(sizes, kind="stable")  # Reordering the classes must not draw new noise.
    normal = np.empty(num_classes)
    normal[ascending] = perturbation.normal("test classes", np.append(stddev, sizes[ascending]))[1:]
    noisy_sizes = sizes + stddev * _with_zero_sum(normal)
    # An empty class needs a sample to carry its noise. A correct one adds none to the losses.
    empty = np.flatnonzero(sizes == 0)
    labels = np.append(y_true, empty)
    padded = np.vstack([probs, np.equal.outer(empty, np.arange(num_classes))])
    return _weighted_sums(padded, labels, (noisy_sizes / sizes.clip(min=1))[labels])


def _with_zero_sum(normal: Float64Array) -> Float64Array:
    """Center standard normal noise and restore its variance, so that the exact total is no help."""
    return np.asarray((normal - normal.mean()) * math.sqrt(len(normal) / (len(normal) - 1)))


def _with_cell_noise(
    sums: Mapping[str, Float64Array], noise: Float64Array, total_scales: Float64Array
) -> dict[str, Float64Array]:
    """Add noise to all but the class sizes.

    Args:
        sums: Arrays with the shapes of :func:`sum_shapes`.
        noise: Independent noise in samples, one for each of their values, shape (num_values,).
        total_scales: Factors for the noise in the totals, shape (len(TOTALS),).
    """
    stops = np.cumsum([values.size for values in sums.values()])
    parts = dict(zip(sums, np.split(UNIT * noise, stops[:-1]), strict=True))
    noisy = {name: values.copy() for name, values in sums.items()}
    noisy["totals"] += total_scales * parts["totals"]
    noisy["classes"][1:] += parts["classes"].reshape(3, -1)[1:]
    if "risks" in sums:
        # Noise moves samples across each edge. Independent noise in the bins would accumulate
        # along the ROC curve, and drown the few events of a small site.
        moved = parts["risks"].reshape(2, -1)[:, :-1]
        noisy["risks"] += np.diff(moved, prepend=0, append=0)
    return noisy


def _redraw(sums: Sums, stddev: float, rng: np.random.Generator) -> dict[str, Float64Array]:
    """Add as much noise again as the sums have: that of DP, or else about that of the sites."""
    if stddev:
        return {name: rng.normal(values, stddev) for name, values in sums.items()}
    arrays = {name: np.array(values, np.float64) for name, values in sums.items()}
    stddev = COUNT_NOISE * math.sqrt(abs(arrays["noise"][0]))
    sizes = arrays["classes"][0] / UNIT
    factors = 1 + stddev * _with_zero_sum(rng.normal(size=len(sizes))) / sizes.clip(min=1)
    arrays["classes"] *= factors
    if "risks" in arrays:
        arrays["risks"] *= factors[:, None]
    # The totals are not known by class. Reweighting adds at most half a person's variance for each.
    total_scales = _PERSON_TOTALS * math.sqrt(1 + len(sizes) / 2)
    noise = rng.normal(0, stddev, sum(values.size for values in arrays.values()))
    return _with_cell_noise(arrays, noise, total_scales)


def _class_scores(classes: Float64Array) -> dict[str, float]:
    """Return the macro-F1 and balanced accuracy."""
    support, predicted, correct = classes.clip(min=0)
    occurs = support > 0
    if not occurs.any():
        return {}
    seen = support + predicted > 0
    return {
        "macro_f1": float(np.mean((2 * correct[seen] / (support + predicted)[seen]).clip(max=1))),
        "balanced_accuracy": float(np.mean((correct[occurs] / support[occurs]).clip(max=1))),
    }


def _risk_scores(histograms: Float64Array, support: Float64Array, risk: float) -> dict[str, float]:
    """Return the metrics for two classes, given the class sizes and the second one's total risk."""
    # Clipping each noisy count would add mass to the empty bins, so fit the cumulative counts.
    totals = [scipy.optimize.isotonic_regression(row.cumsum()).x.clip(min=0) for row in histograms]
    counts = np.diff(totals, prepend=0)
    if min(counts.sum(axis=1).min(), support.min()) < MIN_EVENTS:
        return {}
    positive = positive_class(support)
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
