"""The two usual metrics of personalized federated learning: accuracy on own and all test data."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean

from fedkd._utils.arrays import AnyArray


def client_accuracies(is_correct: AnyArray, is_own: AnyArray) -> dict[str, float]:
    """Return the ``accuracy`` of a client's model and, if it has test samples, ``own_accuracy``.

    Args:
        is_correct: Whether the model is right on each of all test samples, shape (num_samples,).
        is_own: Whether each of them belongs to this client, shape (num_samples,).
    """
    parts = {"own_accuracy": is_correct[is_own], "accuracy": is_correct}
    return {name: float(part.mean()) for name, part in parts.items() if len(part)}


def mean_over_clients(scores: Mapping[str, Mapping[str, float]]) -> dict[str, float]:
    """Average both accuracies over the clients that have them. Each client counts the same.

    Example:
        >>> mean_over_clients({"a": {"own_accuracy": 1.0, "accuracy": 0.5}, "b": {"accuracy": 0.0}})
        {'own_accuracy': 1.0, 'accuracy': 0.25}
    """
    means = {}
    for name in ("own_accuracy", "accuracy"):
        values = [row[name] for row in scores.values() if name in row]
        if values:
            means[name] = fmean(values)
    return means
