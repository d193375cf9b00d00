"""What each client learns from in the next round: a mixture of the teachers of its own."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.aggregation.chunks import read_teachers
from fedkd.aggregation.means import mixture
from fedkd.protocol.predictions import TeacherPredictions

MAX_SAMPLES = 2000  # by which weights are learned
_STEPS = 500


def knowledge_coefficients(probs: Float64Array, uniformity: float) -> Float64Array:
    """Return the knowledge coefficients of KT-pFL, (teachers, teachers), rows summing to one.

    A = argmin Σ_k KL(Σ_j A_kj p_j ‖ p_k) + ρ ‖A − 1/K‖² (Zhang et al., NeurIPS 2021),
    with the mean over the rows, by exponentiated gradient steps from 1/K.

    Args:
        probs: p, (teachers, rows, labels), without zeros.
        uniformity: ρ.
    """
    teachers, rows, _ = probs.shape
    logs = np.log(probs)
    weights, rate = np.full((teachers, teachers), 1 / teachers), 1 / (1 + 2 * uniformity)
    for _ in range(_STEPS):
        mixed = np.einsum("kj,jnc->knc", weights, probs)
        ratios = np.log(mixed) - logs
        slopes = np.einsum("knc,jnc->kj", ratios, probs) / rows
        slopes += 2 * uniformity * (weights - 1 / teachers)
        weights = weights * np.exp(-rate * (slopes - slopes.mean(axis=1, keepdims=True)))
        weights /= weights.sum(axis=1, keepdims=True)
    return weights


def mean_agreement(predictions: TeacherPredictions) -> float:
    """Return how often a teacher's favourite label is that of their mean, mean over all."""
    favourites = mixture(predictions, "uniform").argmax(axis=1)
    rows = slice(0, predictions.num_samples)
    answered = predictions.read_mask(rows)
    same = [probs.argmax(axis=1) == favourites for probs in read_teachers(predictions, rows)]
    return float((np.stack(same) * answered).sum() / answered.sum())


def read_predictions(predictions: TeacherPredictions) -> Float64Array:
    """Return every teacher's answers for the first rows, (teachers, rows, labels)."""
    rows = slice(0, min(predictions.num_samples, MAX_SAMPLES))
    return np.stack(list(read_teachers(predictions, rows))).astype(np.float64)


def mix_predictions(predictions: TeacherPredictions, weights: Float64Array) -> Float32Array:
    """Return Σ_j w_j p_j of every row, (rows, labels); ``weights`` w are (teachers,).

    A teacher that did not answer a row drops out there.
    """
    return mixture(replace(predictions, client_sizes=weights), "size")
