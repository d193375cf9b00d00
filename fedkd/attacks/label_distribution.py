"""Inference of a client's class distribution from its mean prediction (Shi et al., PoPETs 2025)."""

from collections.abc import Mapping

import numpy as np

from fedkd._utils.arrays import Float64Array

PROB_FLOOR = 1e-6


def infer_label_distributions(
    predictions: Mapping[str, Float64Array],
    counts: Mapping[str, Float64Array],
) -> dict[str, dict[str, float]]:
    """Estimate each client's class distribution and measure the error of the estimate.

    Args:
        predictions: Each client's released probabilities, shape (num_samples, num_classes).
        counts: Each client's true class counts, shape (num_classes,).

    Returns:
        Per client, the attack's error as ``tv`` (total variation) and ``kl`` (nats). An error below
        these baselines indicates leakage: ``uniform_*`` for a uniform guess, and ``constant_*`` for
        the best single guess for all clients (the mean distribution for KL,
        :func:`median_distribution` for total variation).
    """
    truth = {client: normalize_counts(counts[client]) for client in predictions}
    if not truth:
        return {}
    distributions = np.stack(list(truth.values()))
    mean, median = normalize_counts(distributions.mean(axis=0)), median_distribution(distributions)
    uniform = np.full(len(mean), 1 / len(mean))
    metrics = {}
    for client, probs in predictions.items():
        guess = mean_prediction(probs)
        metrics[client] = {
            "tv": total_variation(truth[client], guess),
            "kl": kl_divergence(truth[client], guess),
            "uniform_tv": total_variation(truth[client], uniform),
            "uniform_kl": kl_divergence(truth[client], uniform),
            "constant_tv": total_variation(truth[client], median),
            "constant_kl": kl_divergence(truth[client], mean),
        }
    return metrics


def normalize_counts(counts: Float64Array) -> Float64Array:
    """Normalize counts of shape (num_classes,). All-zero counts give the uniform distribution."""
    counts = np.asarray(counts, np.float64)
    total = counts.sum()
    return counts / total if total > 0 else np.full(len(counts), 1 / len(counts))


def mean_prediction(probs: Float64Array) -> Float64Array:
    """Average probabilities of shape (num_samples, num_classes) over samples and renormalize."""
    return normalize_counts(np.maximum(np.asarray(probs, np.float64), 0).mean(axis=0))


def median_distribution(distributions: Float64Array) -> Float64Array:
    """Return the distribution with the smallest mean total variation distance to the given rows.

    Between consecutive order statistics the objective has the same slope for every class, so the
    interpolated point that sums to 1 is optimal.

    Args:
        distributions: Class distributions, shape (num_clients, num_classes).

    Returns:
        A distribution of shape (num_classes,).
    """
    ordered = np.sort(distributions, axis=0)
    sums = ordered.sum(axis=1)
    return normalize_counts(np.array([np.interp(1.0, sums, column) for column in ordered.T]))


def total_variation(truth: Float64Array, estimate: Float64Array) -> float:
    """Return the total variation distance ½ Σ |truth − estimate|.

    ``truth`` and ``estimate`` are distributions of shape (num_classes,).
    """
    return float(np.abs(truth - estimate).sum() / 2)


def kl_divergence(truth: Float64Array, estimate: Float64Array) -> float:
    """Return KL(truth ‖ estimate) in nats, after smoothing the estimate by 1e-6.

    ``truth`` and ``estimate`` are distributions of shape (num_classes,).
    """
    floored = normalize_counts(estimate + PROB_FLOOR)
    present = truth > 0
    return float((truth[present] * np.log(truth[present] / floored[present])).sum())
