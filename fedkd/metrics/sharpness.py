"""Sharpen a baseline to a method's entropy, to isolate gains due only to higher confidence.

Optimal transport losses train more confident students than cross-entropy, and some metrics reward
confidence itself. The control raises the cross-entropy student's probabilities to the power γ that
matches the mean entropy of the student it is compared with.
"""

import numpy as np

from fedkd._utils.arrays import Float64Array, softmax

CONTROL_PREFIX = "entropy-matched/"  # followed by the name of the matched student in results
MIN_POWER = 1e-3
MAX_POWER = 1e3
MAX_ITERATIONS = 60
TOLERANCE = 1e-6


def match_entropy(probs: Float64Array, entropy: float) -> tuple[Float64Array, bool]:
    """Sharpen or flatten probabilities to a given mean entropy.

    Entropy decreases with the exponent, which is found by bisection and clamped to [1e-3, 1e3].

    Args:
        probs: Probabilities, shape (num_samples, num_classes).
        entropy: The target mean entropy, in nats.

    Returns:
        The new probabilities, with the shape of ``probs``, and whether they reach the entropy.
    """
    probs = np.asarray(probs, np.float64)
    low = np.log(MIN_POWER)
    high = np.log(MAX_POWER)
    for _ in range(MAX_ITERATIONS):
        middle = (low + high) / 2
        if mean_entropy(sharpen(probs, float(np.exp(middle)))) > entropy:
            low = middle
        else:
            high = middle
    sharpened = sharpen(probs, float(np.exp((low + high) / 2)))
    return sharpened, abs(mean_entropy(sharpened) - entropy) <= TOLERANCE


def sharpen(probs: Float64Array, power: float) -> Float64Array:
    """Raise probabilities to ``power`` and renormalize each row. Zeros stay zero.

    Args:
        probs: Probabilities, shape (num_samples, num_classes).
        power: A positive exponent. Above 1 it sharpens, and below 1 it flattens.
    """
    with np.errstate(divide="ignore"):
        logs: Float64Array = power * np.log(probs)
    return softmax(logs)


def mean_entropy(probs: Float64Array) -> float:
    """Compute the mean entropy −Σ p log p of the rows in nats, with 0 log 0 = 0.

    Args:
        probs: Probabilities, shape (num_samples, num_classes).
    """
    return float(
        -np.where(probs > 0, probs * np.log(np.where(probs > 0, probs, 1)), 0).sum(1).mean()
    )
