"""The sharpness control: how much of a gain comes from being surer alone.

Transport trains surer students than cross-entropy does, and some scores reward that by itself. So
the cross-entropy student's probabilities are raised to the power γ at which their mean entropy
equals that of the student it is held against.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.errors import expected

# Begins the name of such a row, before that of the student it is held against.
CONTROL_PREFIX = "entropy-matched/"
MIN_POWER, MAX_POWER = 1e-3, 1e3
MAX_ITERATIONS = 60
TOLERANCE = 1e-6


@dataclass(frozen=True)
class SharpenedPredictions:
    """Predictions raised to a power, p^γ / Σ p^γ.

    Attributes:
        probs: the sharpened probabilities, (rows, labels).
        power: γ.
        entropy: their mean entropy, in nats.
        converged: whether that is the entropy that was asked for.
    """

    probs: Float64Array
    power: float
    entropy: float
    converged: bool


def match_entropy(probs: Float64Array, entropy: float) -> SharpenedPredictions:
    """Return ``probs`` (rows, labels) raised to the power that gives them this mean entropy (nats).

    The entropy falls with the power, so bisection finds it between 1e-3 and 1e3; where it lies
    outside, the closest end is returned.

    Raises:
        ValueError: there are no rows, or the entropy is not finite.
    """
    probs = np.asarray(probs, np.float64)
    if probs.ndim != 2 or not len(probs):
        raise ValueError(expected("probs.shape", probs.shape, "be (rows, labels)", "some rows"))
    if not np.isfinite(entropy):
        raise ValueError(expected("entropy", entropy, "be finite", "mean_entropy(probs)"))
    low, high = np.log(MIN_POWER), np.log(MAX_POWER)
    for _ in range(MAX_ITERATIONS):
        middle = (low + high) / 2
        if mean_entropy(sharpen(probs, float(np.exp(middle)))) > entropy:
            low = middle
        else:
            high = middle
    power = float(np.exp((low + high) / 2))
    sharpened = sharpen(probs, power)
    matched = mean_entropy(sharpened)
    return SharpenedPredictions(sharpened, power, matched, abs(matched - entropy) <= TOLERANCE)


def sharpen(probs: Float64Array, power: float) -> Float64Array:
    """Return p^γ/Σ of every row; a zero stays zero."""
    with np.errstate(divide="ignore"):
        logs: Float64Array = power * np.log(probs)
    return softmax(logs)


def mean_entropy(probs: Float64Array) -> float:
    """Return the mean over rows of −Σ p log p, in nats, with 0 log 0 = 0."""
    return float(
        -np.where(probs > 0, probs * np.log(np.where(probs > 0, probs, 1)), 0).sum(1).mean()
    )
