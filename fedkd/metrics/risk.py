"""Metrics of predicted risks: discrimination and calibration, as clinical models report them.

Accuracy says little if a class is rare. See Van Calster et al., BMC Medicine 17:230, 2019. A metric
that the samples do not determine, such as the AUROC of a single class, is None and never NaN.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
import scipy

from fedkd._utils.arrays import BoolArray, Float64Array, FloatArray, Int64Array
from fedkd.columns.cells import row_blocks
from fedkd.metrics.checks import check_predictions

RARE_CLASS_SHARE = 0.3
MAX_LOGIT = 14.0  # keeps a risk of exactly 0 or 1 finite
_BLOCK_SIZE = 2048  # samples whose weights in all resamples are processed together
_MIN_LOGIT_RANGE = 1e-6
_MAX_NEWTON_STEPS = 100
_MIN_DECREMENT = 1e-13  # twice the loss that a further Newton step would remove


@dataclass(frozen=True)
class RiskScores:
    """Metrics that scikit-learn users know. The last four need exactly two classes.

    Attributes:
        balanced_accuracy: Mean recall of the classes that occur.
        brier: Brier score. As in scikit-learn, it is the mean squared error of the risk for two
            classes (0 to 1), and the sum over classes otherwise (0 to 2).
        auroc: Area under the ROC curve.
        average_precision: Area under the precision-recall curve of the positive class.
        calibration_slope: Coefficient of the logit in a logistic regression of the outcome. Below
            1, the risks are too extreme; above 1, too moderate.
        predicted_observed: Mean predicted risk divided by the observed rate, ideally 1.
    """

    balanced_accuracy: float
    brier: float
    auroc: float | None = None
    average_precision: float | None = None
    calibration_slope: float | None = None
    predicted_observed: float | None = None


def positive_class(class_counts: Int64Array | Float64Array) -> int:
    """Return the default positive class: the second of two, unless the first is rare (under 30%).

    A student makes this choice once, and keeps it as ``rule.positive``.

    Args:
        class_counts: Size or frequency of each class, shape (2,).

    Example:
        >>> positive_class(np.array([45, 55])), positive_class(np.array([7, 93]))
        (1, 0)
    """
    return 0 if class_counts[0] < RARE_CLASS_SHARE * class_counts.sum() else 1


def compute_risk_scores(probs: FloatArray, y_true: Int64Array, positive: int = 1) -> RiskScores:
    """Compute the balanced accuracy and Brier score, and all other metrics for two classes.

    The calibration measures are those of clinical risk models (Van Calster et al., 2019).

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        positive: Index of the event among two classes.

    Raises:
        DataError: If there are no samples, a label is out of range, or the shapes do not match.

    Example:
        >>> probs = np.array([[0.75, 0.25], [0.5, 0.5], [0.25, 0.75], [0.0, 1.0]])
        >>> scores = compute_risk_scores(probs, np.array([0, 1, 0, 1]))
        >>> scores.auroc, scores.brier, scores.predicted_observed
        (0.75, 0.21875, 1.25)
    """
    check_predictions(np.asarray(probs, np.float64), y_true)
    support = np.bincount(y_true, minlength=probs.shape[1])
    correct = np.bincount(y_true, probs.argmax(axis=1) == y_true, minlength=probs.shape[1])
    balanced_accuracy = float(np.mean(correct[support > 0] / support[support > 0]))
    brier = float(squared_errors(probs, y_true).mean())
    if probs.shape[1] != 2:
        return RiskScores(balanced_accuracy, brier)
    scores = binary_scores(probs[:, positive].astype(np.float64), y_true == positive)
    return RiskScores(balanced_accuracy, brier, **scores)


def squared_errors(probs: FloatArray, y_true: Int64Array) -> Float64Array:
    """Return each sample's term of the Brier score, shape (num_samples,).

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
    """
    residuals = probs.astype(np.float64)
    residuals[np.arange(len(y_true)), y_true] -= 1
    errors: Float64Array = np.einsum("nc,nc->n", residuals, residuals)
    return errors / 2 if probs.shape[1] == 2 else errors


def binary_scores(
    risk: Float64Array, is_event: BoolArray, sample_weight: Float64Array | None = None
) -> dict[str, float | None]:
    """Compute the last four fields of :class:`RiskScores`, or none without both outcomes.

    Args:
        risk: Predicted probability of the event, shape (num_samples,).
        is_event: The outcomes, shape (num_samples,).
        sample_weight: Positive weights, such as the counts of a histogram, shape (num_samples,).
    """
    if is_event.all() or not is_event.any():
        return {}
    weights = np.ones(len(risk)) if sample_weight is None else sample_weight
    line = calibration_line(risk, is_event, weights)
    # A run computes hundreds of these. scikit-learn would spend most of its time on validation.
    ranking = _replicate_ranking(risk, is_event, weights[:, None])
    return {
        **{name: min(value.item(), 1.0) for name, value in ranking.items()},
        "calibration_slope": None if line is None else line[1],
        "predicted_observed": float(weights @ risk / (weights @ is_event)),
    }


def compute_auroc(risk: Float64Array, is_event: BoolArray) -> float:
    """Return the area under the ROC curve, given arrays of shape (num_samples,)."""
    return min(float(_replicate_ranking(risk, is_event, np.ones((len(risk), 1)))["auroc"][0]), 1.0)


def calibration_line(
    risk: Float64Array, is_event: BoolArray, sample_weight: Float64Array
) -> tuple[float, float] | None:
    """Fit the intercept and slope of a logistic regression on the logit (Cox, Biometrika 45, 1958).

    Args:
        risk: Predicted probability of the event, shape (num_samples,).
        is_event: The outcomes, of which both must occur, shape (num_samples,).
        sample_weight: Positive weights, shape (num_samples,).

    Returns:
        None if the risks are constant or separate the outcomes, so that no finite slope fits best.
    """
    logits = _logits(risk)
    events = logits[is_event]
    others = logits[~is_event]
    if min(events.max() - others.min(), others.max() - events.min()) < _MIN_LOGIT_RANGE:
        return None
    weights = sample_weight / sample_weight.sum()
    center = weights @ logits
    scale = np.sqrt(weights @ np.square(logits - center))
    design = np.column_stack([np.ones(len(risk)), (logits - center) / scale])

    # A report fits hundreds of these. A general solver would spend most of its time on validation.
    intercept, slope = _fit_logistic(design, is_event, weights)
    return float(intercept - slope * center / scale), float(slope / scale)


def _fit_logistic(design: Float64Array, is_event: BoolArray, weights: Float64Array) -> Float64Array:
    """Maximize a logistic likelihood by Newton's method, halving any step that would lower it."""

    def loss(coef: Float64Array) -> float:
        linear = design @ coef
        return float(weights @ (np.logaddexp(0, linear) - is_event * linear))

    coef = np.zeros(design.shape[1])
    value = loss(coef)
    for _ in range(_MAX_NEWTON_STEPS):
        fitted = scipy.special.expit(design @ coef)
        gradient = (weights * (fitted - is_event)) @ design
        hessian = (design.T * (weights * fitted * (1 - fitted))) @ design
        step = np.linalg.lstsq(hessian, gradient, rcond=None)[0]
        if gradient @ step < _MIN_DECREMENT:
            return np.asarray(coef - step)
        while (lower := loss(coef - step)) > value:
            step /= 2
        coef = coef - step
        value = lower
    return coef


def replicate_risk_scores(
    probs: FloatArray, y_true: Int64Array, weights: FloatArray, positive: int = 1
) -> dict[str, Float64Array]:
    """Compute the metrics of :func:`compute_risk_scores` under many sample weights at once.

    The calibration slope is one Newton step from its unweighted fit, which has the same variance.

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        weights: Positive sample weights, shape (num_samples, num_resamples).
        positive: Index of the event among two classes.

    Returns:
        Values of shape (num_resamples,) for each metric that the samples determine.
    """
    support = _sum_by(y_true, np.ones(len(y_true)), weights)
    correct = _sum_by(y_true, (probs.argmax(axis=1) == y_true).astype(np.float64), weights)
    replicates = {
        "balanced_accuracy": (correct / support).mean(axis=0),
        "brier": weighted_sums(squared_errors(probs, y_true), weights) / support.sum(axis=0),
    }
    if probs.shape[1] != 2 or len(support) != 2:
        return replicates
    risk = probs[:, positive].astype(np.float64)
    is_event = y_true == positive
    replicates |= _replicate_ranking(risk, is_event, weights)
    replicates["predicted_observed"] = weighted_sums(risk, weights) / support[positive]
    line = calibration_line(risk, is_event, np.ones(len(risk)))
    if line is not None:
        design = np.column_stack([np.ones(len(risk)), _logits(risk)])
        fitted = scipy.special.expit(design @ line)
        information = (design.T * fitted * (1 - fitted)) @ design / len(risk)
        gradients = weighted_sums(design.T * (is_event - fitted), weights) / support.sum(axis=0)
        replicates["calibration_slope"] = line[1] + np.linalg.pinv(information)[1] @ gradients
    return replicates


def _replicate_ranking(
    risk: Float64Array, is_event: BoolArray, weights: FloatArray
) -> dict[str, Float64Array]:
    """Compute the AUROC and average precision, going down the distinct risks block by block."""
    order = np.argsort(-risk, kind="stable")
    starts = np.flatnonzero(np.diff(risk[order], prepend=np.inf))
    true_positives = np.zeros((1, weights.shape[1]))
    false_positives = np.zeros_like(true_positives)
    concordant = np.zeros(weights.shape[1])
    precisions = np.zeros_like(concordant)
    for rows in np.split(order, starts[_BLOCK_SIZE::_BLOCK_SIZE]):
        block = weights[rows]
        events = _sum_by(-risk[rows], is_event[rows].astype(np.float64), block)
        others = _sum_by(-risk[rows], (~is_event[rows]).astype(np.float64), block)
        true_positives = true_positives[-1] + events.cumsum(axis=0)
        false_positives = false_positives[-1] + others.cumsum(axis=0)
        concordant += (others * (true_positives - events / 2)).sum(axis=0)
        precisions += (events * (true_positives / (true_positives + false_positives))).sum(axis=0)
    return {
        "auroc": concordant / (true_positives[-1] * false_positives[-1]),
        "average_precision": precisions / true_positives[-1],
    }


def weighted_sums(values: Any, weights: FloatArray) -> Float64Array:
    """Return ``values @ weights`` without converting all the weights to float64 at once.

    Args:
        values: A float64 array or CSC matrix, shape (..., num_samples).
        weights: Sample weights, shape (num_samples, num_resamples).
    """
    blocks = row_blocks(len(weights), _BLOCK_SIZE)
    return np.asarray(sum(values[..., rows] @ weights[rows] for rows in blocks))


def _logits(risk: Float64Array) -> Float64Array:
    logits: Float64Array = scipy.special.logit(np.clip(risk, 0, 1))
    return logits.clip(-MAX_LOGIT, MAX_LOGIT)


def _sum_by(
    keys: Float64Array | Int64Array, values: Float64Array, weights: FloatArray
) -> Float64Array:
    """Sum weighted values by ascending key, shape (num_distinct_keys, num_resamples)."""
    rows = np.unique(keys, return_inverse=True)[1]
    return weighted_sums(scipy.sparse.csc_array((values, (rows, np.arange(len(rows))))), weights)
