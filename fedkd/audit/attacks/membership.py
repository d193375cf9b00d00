"""Membership inference: was this labeled text among a client's private rows?

Each attack scores the rows of a challenge set, higher for members. ``target`` (n, labels) holds the
client's answers on them, ``label`` (n,) what the attacker knows their labels to be.
"""

from __future__ import annotations

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array

PROB_FLOOR = 1e-6
# From fewer reference models a row's own spread is mostly noise; the rows then share one.
MIN_MODELS_FOR_STD = 8


def scaled_confidence(probs: Float64Array, label: Int64Array) -> Float64Array:
    """Return φ = ln p_y − ln Σ_{c≠y} p_c, (n,), the logit scaling of Carlini et al. 2022.

    The other labels are summed instead of taking 1 − p_y, which keeps what float16 keeps.
    """
    probs = np.asarray(probs, np.float64)
    rows = np.arange(len(probs))
    right = probs[rows, label]
    wrong = probs.sum(axis=1) - right
    return np.asarray(
        np.log(right + PROB_FLOOR) - np.log(np.maximum(wrong, 0) + PROB_FLOOR), np.float64
    )


def confidence_scores(target: Float64Array, label: Int64Array) -> Float64Array:
    """Return the client's confidence in the known label (Yeom et al. 2018): no references."""
    return scaled_confidence(target, label)


def lira_scores(
    target: Float64Array, reference_probs: Float64Array, label: Int64Array
) -> Float64Array:
    """Return how far the confidence lies above what models without the row reach, in spreads.

    This is the offline likelihood-ratio attack of Carlini et al. 2022.

    Args:
        target: the client's answers, (n, labels).
        reference_probs: answers on the same rows, (models, n, labels): those of the other clients in the
            co-operative attack, of models distilled from the client's own releases in the distilled
            one (Shi et al., PoPETs 2025).
        label: known labels, (n,).

    Raises:
        ValueError: there are no references.
    """
    if not len(reference_probs):
        raise ValueError("Expected at least one reference model")
    without = np.stack([scaled_confidence(reference, label) for reference in reference_probs])
    gap = scaled_confidence(target, label) - without.mean(axis=0)
    if len(reference_probs) < MIN_MODELS_FOR_STD:
        return np.asarray(gap, np.float64)
    spread = without.std(axis=0, ddof=1)
    return np.asarray(gap / (spread + 0.1 * (np.median(spread) + PROB_FLOOR)), np.float64)
