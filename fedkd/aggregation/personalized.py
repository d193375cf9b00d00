"""Personalized co-distillation targets: a separate mixture of the teachers for each client."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.aggregation.chunks import iter_chunks, read_teachers
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.label_sets import merge_groups
from fedkd.aggregation.means import mixture

MAX_SAMPLES = 2000  # used to fit the mixture weights
_NUM_STEPS = 500


def knowledge_coefficients(probs: Float64Array, uniformity: float) -> Float64Array:
    """Fit the row-stochastic knowledge coefficient matrix A of KT-pFL (Zhang et al., 2021).

    Minimizes Σ_k KL(Σ_j A_kj p_j ‖ p_k) + ρ ‖A − 1/K‖² for K teachers, averaged over samples, by
    exponentiated gradient descent from uniform weights. A has shape (K, K).

    Args:
        probs: Strictly positive probabilities p, shape (num_teachers, num_samples, num_classes).
        uniformity: Strength ρ of the regularization toward uniform weights.
    """
    num_teachers, num_samples, _ = probs.shape
    logs = np.log(probs)
    weights = np.full((num_teachers, num_teachers), 1 / num_teachers)
    lr = 1 / (1 + 2 * uniformity)
    for _ in range(_NUM_STEPS):
        mixed = np.einsum("kj,jnc->knc", weights, probs)
        log_ratios = np.log(mixed) - logs
        grad = np.einsum("knc,jnc->kj", log_ratios, probs) / num_samples
        grad += 2 * uniformity * (weights - 1 / num_teachers)
        weights = weights * np.exp(-lr * (grad - grad.mean(axis=1, keepdims=True)))
        weights /= weights.sum(axis=1, keepdims=True)
    return weights


def mean_agreement(predictions: Ensemble, ignored: range = range(0)) -> float:
    """Return the fraction of teacher predictions whose top class is that of the teachers' mean.

    A teacher with its own label set is compared with the mean in that label set.

    Args:
        predictions: The teachers' predictions. Missing ones do not count.
        ignored: Indices of samples to leave out.
    """
    consensus = mixture(predictions, "uniform")
    rows = slice(0, predictions.num_samples)
    counted = predictions.read_mask(rows).astype(bool)
    counted[:, ignored] = False
    num_matches = 0
    for index, probs in enumerate(read_teachers(predictions, rows)):
        pair = np.stack([probs, consensus])
        if predictions.groups is not None:
            pair = merge_groups(pair, predictions.groups[index])
        own_class, mean_class = pair.argmax(axis=2)
        num_matches += int((own_class == mean_class)[counted[index]].sum())
    return num_matches / max(1, int(counted.sum()))


def read_predictions(predictions: Ensemble) -> Float64Array:
    """Load up to ``MAX_SAMPLES`` predictions, shape (num_teachers, num_samples, num_classes).

    Teachers with their own label sets are completed from the others, so that they only differ in
    what their label sets can express.
    """
    chunks = []
    count = 0
    for probs, _ in iter_chunks(predictions, "uniform"):
        chunks.append(probs)
        count += probs.shape[1]
        if count >= MAX_SAMPLES:
            break
    return np.concatenate(chunks, axis=1)[:, :MAX_SAMPLES].astype(np.float64)


def mix_predictions(predictions: Ensemble, weights: Float64Array) -> Float32Array:
    """Average the predictions with one weight per teacher, skipping missing predictions.

    Args:
        predictions: The ensemble.
        weights: Non-negative weights, shape (num_teachers,).

    Returns:
        Probabilities, shape (num_samples, num_classes).
    """
    return mixture(replace(predictions, client_sizes=weights), "size")
