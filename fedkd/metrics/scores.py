"""The six measures of every classifier, on all test rows and on those of each client."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd.metrics.calibration import expected_calibration_error, negative_log_likelihood
from fedkd.metrics.checks import check_not_empty, check_predictions
from fedkd.metrics.semantics import semantic_distance, wasserstein_error


@dataclass(frozen=True)
class Scores:
    """Measures of one set of predictions.

    Attributes:
        accuracy: share of rows whose most probable label is the true one.
        macro_f1: mean over labels of F1.
        semantic_distance: see :func:`~fedkd.metrics.semantics.semantic_distance`; None where labels
            have no coordinates.
        w1: see :func:`~fedkd.metrics.semantics.wasserstein_error`.
        nll: negative log-likelihood, in nats.
        ece: expected calibration error, with 15 bins.
    """

    accuracy: float
    macro_f1: float
    semantic_distance: float | None
    w1: float
    nll: float
    ece: float


METRIC_NAMES: tuple[str, ...] = tuple(field.name for field in fields(Scores))
GAP_METRICS = ("accuracy_gap", "macro_f1_gap")
BASELINE_METHOD = "cross-entropy"


def get_baseline_method(methods: Sequence[str]) -> str:
    """Return the method that others are compared with; where it did not run, the first."""
    return BASELINE_METHOD if BASELINE_METHOD in methods else next(iter(methods), "")


def compute_scores(
    probs: Float64Array,
    y_true: Int64Array,
    cost: Float64Array,
    coordinates: Float64Array | None,
) -> Scores:
    """Measure predictions; of equally probable labels the first counts as predicted.

    Args:
        probs: predicted probabilities, (n, labels).
        y_true: true labels, (n,).
        cost: ground cost of ``w1``, (labels, labels).
        coordinates: points of the Semantic Distance, (labels, d), or None.

    Raises:
        DataError: there is no row, a true label is unknown, or shapes disagree.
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


def score_by_client(
    probs: Float64Array,
    y_true: Int64Array,
    owner: Int64Array,
    clients: Sequence[str],
    *,
    cost: Float64Array,
    coordinates: Float64Array | None,
) -> dict[str, Any]:
    """Return the measures of all rows by name, and under "clients" those of each client's own rows.

    Args:
        probs: predicted probabilities, (n, labels).
        y_true: true labels, (n,).
        owner: number of the client that each row belongs to, (n,).
        clients: their names; one that is "" is left out.
        cost: as :func:`compute_scores` takes it.
        coordinates: as :func:`compute_scores` takes them.
    """
    by_client = {}
    for index, client in enumerate(clients):
        rows = owner == index
        if client and rows.any():
            by_client[client] = asdict(compute_scores(probs[rows], y_true[rows], cost, coordinates))
    return asdict(compute_scores(probs, y_true, cost, coordinates)) | {"clients": by_client}


def distillation_gap(
    ensemble: FloatArray, student: FloatArray, y_true: Int64Array
) -> dict[str, float]:
    """Return accuracy and macro-F1 of the ensemble that made the targets, minus the student's.

    Keys are those of ``GAPS``; below 0 the student is the better one.

    Args:
        ensemble: its probabilities on the test rows, (n, labels).
        student: those of the student, (n, labels).
        y_true: true labels, (n,).
    """
    teacher, learned = ensemble.argmax(axis=1), student.argmax(axis=1)
    gaps = (measure(y_true, teacher) - measure(y_true, learned) for measure in (accuracy, macro_f1))
    return dict(zip(GAP_METRICS, gaps, strict=True))


def accuracy(y_true: Int64Array, y_pred: Int64Array) -> float:
    """Return the share of rows where the predicted label is the true one; both (n,)."""
    check_not_empty(len(y_true))
    return float(np.mean(y_true == y_pred))


def macro_f1(y_true: Int64Array, y_pred: Int64Array) -> float:
    """Return the mean over labels of F1 = 2 TP / (2 TP + FP + FN); both (n,), labels from 0.

    As in scikit-learn's ``f1_score(average="macro")``, a label counts if truth or prediction holds
    it, and counts 0 if only one of them does.
    """
    check_not_empty(len(y_true))
    labels = int(max(y_true.max(), y_pred.max())) + 1
    hits = np.bincount(y_true[y_true == y_pred], minlength=labels)
    occurs = np.bincount(y_true, minlength=labels) + np.bincount(y_pred, minlength=labels)
    present = occurs > 0
    return float(np.mean(2 * hits[present] / occurs[present]))


def per_class_scores(
    y_true: Int64Array, y_pred: Int64Array, names: Sequence[str]
) -> dict[str, dict[str, float]]:
    """Return precision, recall, F1 and support of each label by its name.

    As in scikit-learn's ``classification_report``, a share of nothing is 0.

    Args:
        y_true: true labels, (n,).
        y_pred: predicted labels, (n,).
        names: of all labels, in order.
    """
    hits, support, answered = (
        np.bincount(labels, minlength=len(names))
        for labels in (y_true[y_true == y_pred], y_true, y_pred)
    )
    columns = {
        "precision": hits / np.maximum(answered, 1),
        "recall": hits / np.maximum(support, 1),
        "f1": 2 * hits / np.maximum(answered + support, 1),
    }
    return {
        name: {key: float(column[label]) for key, column in columns.items()}
        | {"support": int(support[label])}
        for label, name in enumerate(names)
    }
