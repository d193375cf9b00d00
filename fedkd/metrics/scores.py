"""Classification metrics for the whole test set, per client and per class."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, FloatArray, Int64Array
from fedkd.calibration.decisions import DecisionRule, is_uniform_cost, min_cost_decisions
from fedkd.metrics.calibration import expected_calibration_error, negative_log_likelihood
from fedkd.metrics.checks import check_predictions
from fedkd.metrics.risk import compute_risk_scores
from fedkd.metrics.semantics import semantic_distance, wasserstein_error


@dataclass(frozen=True)
class Scores:
    """Evaluation metrics of one classifier.

    Attributes:
        accuracy: Top-1 accuracy.
        macro_f1: Unweighted mean of the per-class F1 scores.
        semantic_distance: KNOT's Semantic Distance, or None if the classes have no coordinates.
        w1: Mean 1-Wasserstein distance to the true label under the ground cost.
        nll: Negative log-likelihood, in nats.
        ece: Expected calibration error with 15 bins.
    """

    accuracy: float
    macro_f1: float
    semantic_distance: float | None
    w1: float
    nll: float
    ece: float


METRIC_NAMES: tuple[str, ...] = tuple(field.name for field in fields(Scores))
GAP_METRICS = ("accuracy_gap", "macro_f1_gap")
REGRESSION_METRICS = ("mae", "rmse")
BASELINE_METHOD = "cross-entropy"


def get_baseline_method(methods: Sequence[str]) -> str:
    """Return the method to compare the others with: cross-entropy if present, else the first."""
    return BASELINE_METHOD if BASELINE_METHOD in methods else next(iter(methods), "")


def compute_scores(
    probs: Float64Array,
    y_true: Int64Array,
    cost: Float64Array,
    coordinates: Float64Array | None,
) -> Scores:
    """Compute all metrics. Argmax ties go to the lowest class index.

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        cost: Ground cost for ``w1``, shape (num_classes, num_classes).
        coordinates: Optional class coordinates for ``semantic_distance``, shape (num_classes, dim).

    Raises:
        DataError: If there are no samples, a label is out of range, or the shapes do not match.
    """
    probs = np.asarray(probs, dtype=np.float64)
    y_true = np.asarray(y_true, dtype=np.int64)
    check_predictions(probs, y_true)
    predicted = probs.argmax(axis=1)
    return Scores(
        accuracy=accuracy(y_true, predicted),
        macro_f1=macro_f1(y_true, predicted),
        semantic_distance=None
        if coordinates is None
        else semantic_distance(probs, y_true, coordinates),
        w1=wasserstein_error(probs, y_true, cost),
        nll=negative_log_likelihood(probs, y_true),
        ece=expected_calibration_error(probs, y_true),
    )


def regression_scores(
    probs: FloatArray, target: Float64Array, values: Float64Array
) -> dict[str, float]:
    """Compute the MAE and RMSE of the expected value, in the unit of a continuous target.

    Args:
        probs: Predicted probabilities of the target's bins, shape (num_samples, num_classes).
        target: The unbinned target, shape (num_samples,).
        values: The value of each bin, shape (num_classes,).

    Example:
        >>> regression_scores(np.array([[0.5, 0.5]]), np.array([4.0]), np.array([0.0, 10.0]))
        {'mae': 1.0, 'rmse': 1.0}
    """
    errors = expected_values(probs, values) - target
    return {"mae": float(np.abs(errors).mean()), "rmse": float(np.sqrt(np.square(errors).mean()))}


def expected_values(probs: FloatArray, values: Float64Array) -> Float64Array:
    """Return the mean of the class values under each prediction, shape (num_samples,).

    Args:
        probs: Probabilities, shape (num_samples, num_classes). They are renormalized, since
            rounded ones would shift a target that is far from zero.
        values: The value of each class, shape (num_classes,).
    """
    totals = probs.sum(axis=1, dtype=np.float64)
    return np.asarray(probs @ values / np.where(totals == 0, 1, totals), np.float64)


def score_by_client(
    probs: Float64Array,
    y_true: Int64Array,
    owner: Int64Array,
    clients: Sequence[str],
    *,
    cost: Float64Array,
    coordinates: Float64Array | None,
    target: Float64Array | None = None,
    positive: int = 1,
) -> dict[str, Any]:
    """Score all samples and, under the key "clients", each client's.

    The metrics are those of :class:`Scores` and :class:`~fedkd.metrics.risk.RiskScores`.

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        owner: Each sample's index into ``clients``, shape (num_samples,).
        clients: Client names. Clients named "" and clients without samples are skipped.
        cost: Ground cost for ``w1``, shape (num_classes, num_classes).
        coordinates: Optional class coordinates for ``semantic_distance``, shape (num_classes, dim).
        target: An unbinned target, shape (num_samples,), for :func:`regression_scores`. The values
            of its bins are ``coordinates``.
        positive: Index of the event among two classes.

    Raises:
        DataError: If there are no samples, a label is out of range, or the shapes do not match.
    """

    def score(rows: BoolArray | slice) -> dict[str, Any]:
        scores = asdict(compute_scores(probs[rows], y_true[rows], cost, coordinates))
        scores |= asdict(compute_risk_scores(probs[rows], y_true[rows], positive))
        if target is not None and coordinates is not None:
            scores |= regression_scores(probs[rows], target[rows], coordinates[:, 0])
        return scores

    by_client = {}
    for index, client in enumerate(clients):
        mask = owner == index
        if client and mask.any():
            by_client[client] = score(mask)
    return score(slice(None)) | {"clients": by_client}


def decision_scores(
    probs: FloatArray, y_true: Int64Array, cost: Float64Array, rule: DecisionRule | None = None
) -> dict[str, float]:
    """Score the decision rules other than argmax.

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        cost: Ground cost, shape (num_classes, num_classes).
        rule: The model's saved rules. By default, they are fitted to ``probs``, without labels.

    Returns:
        The macro-F1 of the balanced rule as ``balanced_macro_f1``. Unless all errors cost the same,
        also the mean cost of the argmax (``argmax_cost``) and min-cost (``min_cost``) rules.
    """
    balanced = (rule or DecisionRule.fit(probs)).select("balanced")
    scores = {"balanced_macro_f1": macro_f1(y_true, balanced.decide(probs))}
    if not is_uniform_cost(cost):
        scores["argmax_cost"] = float(cost[y_true, probs.argmax(axis=1)].mean())
        scores["min_cost"] = float(cost[y_true, min_cost_decisions(probs, cost)].mean())
    return scores


def distillation_gap(
    ensemble: FloatArray, student: FloatArray, y_true: Int64Array
) -> dict[str, float]:
    """Return the teacher ensemble's accuracy and macro-F1 minus the student's.

    Args:
        ensemble: The ensemble's test-set probabilities, shape (num_samples, num_classes).
        student: The student's test-set probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
    """
    y_ensemble = ensemble.argmax(axis=1)
    y_student = student.argmax(axis=1)
    gaps = (
        metric(y_true, y_ensemble) - metric(y_true, y_student) for metric in (accuracy, macro_f1)
    )
    return dict(zip(GAP_METRICS, gaps, strict=True))


def accuracy(y_true: Int64Array, y_pred: Int64Array) -> float:
    """Compute the fraction of correctly predicted labels.

    Args:
        y_true: True labels, shape (num_samples,).
        y_pred: Predicted labels, shape (num_samples,).
    """
    return float(np.mean(y_true == y_pred))


def macro_f1(y_true: Int64Array, y_pred: Int64Array) -> float:
    """Compute the mean over classes of F1 = 2 TP / (2 TP + FP + FN).

    The mean covers the classes in ``y_true``. Scikit-learn's default adds a 0 for each other class
    in ``y_pred``, which ranks a model lower for knowing classes that a test set lacks.

    Args:
        y_true: True labels, shape (num_samples,).
        y_pred: Predicted labels, shape (num_samples,).
    """
    num_classes = int(max(y_true.max(), y_pred.max())) + 1
    true_positives = np.bincount(y_true[y_true == y_pred], minlength=num_classes)
    counts = np.bincount(y_true, minlength=num_classes) + np.bincount(y_pred, minlength=num_classes)
    present = np.unique(y_true)
    return float(np.mean(2 * true_positives[present] / counts[present]))


def per_class_scores(
    y_true: Int64Array, y_pred: Int64Array, names: Sequence[str]
) -> dict[str, dict[str, float]]:
    """Compute precision, recall, F1 and support by class name. Undefined ratios are 0.

    Args:
        y_true: True labels, shape (num_samples,).
        y_pred: Predicted labels, shape (num_samples,).
        names: Class names, in the order of their indices.
    """
    true_positives, support, predicted = (
        np.bincount(labels, minlength=len(names))
        for labels in (y_true[y_true == y_pred], y_true, y_pred)
    )
    columns = {
        "precision": true_positives / np.maximum(predicted, 1),
        "recall": true_positives / np.maximum(support, 1),
        "f1": 2 * true_positives / np.maximum(predicted + support, 1),
    }
    return {
        name: {key: float(column[label]) for key, column in columns.items()}
        | {"support": int(support[label])}
        for label, name in enumerate(names)
    }
