"""Label-distribution inference: the mean answer over public text is a guess at the client's labels.

Shi et al., PoPETs 2025, use that mean as the attack itself. An attacker who knows the mechanism
undoes it first.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.privacy.accountant import keep_probability
from fedkd.privacy.mechanisms import Mechanism
from fedkd.privacy.mechanisms.heuristics import Temperature
from fedkd.privacy.mechanisms.randomized_response import RandomizedResponse

PROB_FLOOR = 1e-6


def infer_label_distributions(
    predictions: Mapping[str, Float64Array],
    counts: Mapping[str, Float64Array],
    mechanisms: Mapping[str, Mechanism],
) -> dict[str, dict[str, float]]:
    """Return per client how far the attacker's guess is from its true label distribution.

    Args:
        predictions: released probabilities (rows, labels) by client.
        counts: the true label counts (labels,) by client.
        mechanisms: what was done to the answers, by client, where anything was.

    Returns:
        By client, ``tv`` (total variation) and ``kl`` (nats, truth against guess) of the attack;
        ``tv_inverted`` and ``kl_inverted`` after undoing the mechanism; ``uniform_…`` of a uniform
        guess, and ``constant_…`` of the one guess for all clients whose mean distance is least:
        for KL the mean of their distributions, for total variation :func:`median_distribution`.
        Lower than these means that the releases gave something away.
    """
    truth = {client: normalize_counts(counts[client]) for client in predictions}
    if not truth:
        return {}
    distributions = np.stack(list(truth.values()))
    mean, median = normalize_counts(distributions.mean(axis=0)), median_distribution(distributions)
    uniform = np.full(len(mean), 1 / len(mean))
    figures = {}
    for client, probs in predictions.items():
        guesses = {
            "": mean_prediction(probs),
            "_inverted": invert_mechanism(mechanisms.get(client), probs),
        }
        distances = {f"tv{end}": total_variation(truth[client], g) for end, g in guesses.items()}
        distances |= {f"kl{end}": kl_divergence(truth[client], g) for end, g in guesses.items()}
        distances["uniform_tv"] = total_variation(truth[client], uniform)
        distances["uniform_kl"] = kl_divergence(truth[client], uniform)
        distances["constant_tv"] = total_variation(truth[client], median)
        distances["constant_kl"] = kl_divergence(truth[client], mean)
        figures[client] = distances
    return figures


def invert_mechanism(mechanism: Mechanism | None, probs: Float64Array) -> Float64Array:
    """Return the mean answer (labels,) as it was before the mechanism, from released rows.

    A temperature T is undone by p^T. Randomized labels average out: with p the chance that a label
    is kept and q that of any other, the unbiased estimate is (mean − q)/(p − q) (Kairouz et al.
    2016), put back on the simplex. Noise of mean zero has averaged out already; rounding, top-k and
    argmax lose what they lose.
    """
    match mechanism:
        case Temperature(temperature=temperature):
            with np.errstate(divide="ignore"):
                logits: Float64Array = np.log(np.asarray(probs, np.float64)) * temperature
            return mean_prediction(softmax(logits))
        case RandomizedResponse(epsilon_per_query=float(epsilon)):
            mean = mean_prediction(probs)
            keep = keep_probability(epsilon, len(mean))
            other = (1 - keep) / (len(mean) - 1)
            estimate = np.maximum((mean - other) / (keep - other), 0)
            return normalize_counts(estimate) if estimate.any() else mean
        case _:
            return mean_prediction(probs)


def normalize_counts(counts: Float64Array) -> Float64Array:
    """Return counts (labels,) as a distribution; a client without rows counts as uniform."""
    counts = np.asarray(counts, np.float64)
    total = counts.sum()
    return counts / total if total > 0 else np.full(len(counts), 1 / len(counts))


def mean_prediction(probs: Float64Array) -> Float64Array:
    """Return the mean of the rows (rows, labels), on the simplex."""
    return normalize_counts(np.maximum(np.asarray(probs, np.float64), 0).mean(axis=0))


def median_distribution(distributions: Float64Array) -> Float64Array:
    """Return the distribution (labels,) of least mean total variation to those (clients, labels).

    Between the j-th and the next smallest share of every label the distance has the same slope in
    all labels, so that the point there whose shares sum to one is the best.
    """
    ordered = np.sort(distributions, axis=0)
    sums = ordered.sum(axis=1)
    return normalize_counts(np.array([np.interp(1.0, sums, column) for column in ordered.T]))


def total_variation(truth: Float64Array, estimate: Float64Array) -> float:
    """Return ½ Σ |t − g|, 0 to 1."""
    return float(np.abs(truth - estimate).sum() / 2)


def kl_divergence(truth: Float64Array, estimate: Float64Array) -> float:
    """Return KL(truth ‖ guess) in nats, the guess floored at 1e-6."""
    floored = normalize_counts(estimate + PROB_FLOOR)
    present = truth > 0
    return float((truth[present] * np.log(truth[present] / floored[present])).sum())
