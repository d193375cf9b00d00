"""What each party learns from in the next round: a mixture of the teachers of its own."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedkd.aggregation.blocks import read_teachers
from fedkd.aggregation.means import mixture
from fedkd.arrays import Float32Array, Float64Array
from fedkd.protocol.intake import Intake

MOST_ROWS = 2000  # by which weights are learnt
_STEPS = 500


def learnt_weights(answers: Float64Array, uniformity: float) -> Float64Array:
    """Return the knowledge coefficients of KT-pFL, (teachers, teachers), rows summing to one.

    A = argmin Σ_k KL(Σ_j A_kj p_j ‖ p_k) + ρ ‖A − 1/K‖² (Zhang et al., NeurIPS 2021),
    with the mean over the rows, by exponentiated gradient steps from 1/K.

    Args:
        answers: p, (teachers, rows, labels), without zeros.
        uniformity: ρ.
    """
    teachers, rows, _ = answers.shape
    logs = np.log(answers)
    weights, rate = np.full((teachers, teachers), 1 / teachers), 1 / (1 + 2 * uniformity)
    for _ in range(_STEPS):
        mixed = np.einsum("kj,jnc->knc", weights, answers)
        ratios = np.log(mixed) - logs
        slopes = np.einsum("knc,jnc->kj", ratios, answers) / rows
        slopes += 2 * uniformity * (weights - 1 / teachers)
        weights = weights * np.exp(-rate * (slopes - slopes.mean(axis=1, keepdims=True)))
        weights /= weights.sum(axis=1, keepdims=True)
    return weights


def measure_agreement(intake: Intake) -> float:
    """Return how often a teacher's favourite label is that of their mean, mean over all."""
    favourites = mixture(intake, "uniform").argmax(axis=1)
    rows = slice(0, intake.rows)
    answered = intake.answered(rows)
    same = [probs.argmax(axis=1) == favourites for probs in read_teachers(intake, rows)]
    return float((np.stack(same) * answered).sum() / answered.sum())


def read_answers(intake: Intake) -> Float64Array:
    """Return every teacher's answers for the first rows, (teachers, rows, labels)."""
    rows = slice(0, min(intake.rows, MOST_ROWS))
    return np.stack(list(read_teachers(intake, rows))).astype(np.float64)


def mix_answers(intake: Intake, weights: Float64Array) -> Float32Array:
    """Return Σ_j w_j p_j of every row, (rows, labels); ``weights`` w are (teachers,).

    A teacher that did not answer a row drops out there.
    """
    return mixture(replace(intake, sizes=weights), "size")
