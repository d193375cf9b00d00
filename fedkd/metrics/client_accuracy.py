"""The two usual metrics of personalized federated learning: accuracy on own and all test data."""

from collections.abc import Mapping
from statistics import fmean

from fedkd._utils.arrays import AnyArray


def client_accuracies(is_correct: AnyArray, is_own: AnyArray) -> dict[str, float]:
    """Return a client model's ``accuracy``, and ``own_accuracy`` on its ``num_test`` samples.

    A client without test samples has no ``own_accuracy``.

    Args:
        is_correct: Whether the model is right on each of all test samples, shape (num_samples,).
        is_own: Whether each of them belongs to this client, shape (num_samples,).
    """
    parts = {"own_accuracy": is_correct[is_own], "accuracy": is_correct}
    scores = {name: float(part.mean()) for name, part in parts.items() if len(part)}
    return scores | {"num_test": int(is_own.sum())}


def mean_over_clients(scores: Mapping[str, Mapping[str, float]]) -> dict[str, float]:
    """Average the results of :func:`client_accuracies` over the clients that have them.

    Each client counts the same in ``own_accuracy`` and ``accuracy``. In ``pooled_accuracy``, each
    test sample does: it is the share of all clients' own samples that their own client's model
    gets right, which HtFLlib and PFLlib report.

    Example:
        >>> small = {"own_accuracy": 0.0, "accuracy": 0.5, "num_test": 10}
        >>> large = {"own_accuracy": 1.0, "accuracy": 0.7, "num_test": 30}
        >>> mean_over_clients({"small": small, "large": large})
        {'own_accuracy': 0.5, 'accuracy': 0.6, 'pooled_accuracy': 0.75}
    """
    means = {}
    for name in ("own_accuracy", "accuracy"):
        values = [row[name] for row in scores.values() if name in row]
        if values:
            means[name] = fmean(values)
    tested = [row for row in scores.values() if row.get("num_test")]
    if tested:
        sizes = [row["num_test"] for row in tested]
        means["pooled_accuracy"] = fmean([row["own_accuracy"] for row in tested], sizes)
    return means
