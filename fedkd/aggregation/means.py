"""Means of the teachers: one distribution a row out of many teachers'.

The teachers are read one after another, a block of rows at a time, and added up. Where the intake
asks for a robust center it stands in place of either mean.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch

from fedkd._utils.arrays import Float32Array
from fedkd.aggregation.chunks import (
    chunk_slices,
    compute_weights,
    iter_chunks,
    read_teachers,
    weighted_sum,
)
from fedkd.aggregation.robust import robust_aggregate
from fedkd.aggregation.weights import WeightingScheme
from fedkd.protocol.predictions import TeacherPredictions


def mixture(
    predictions: TeacherPredictions, weighting: WeightingScheme = "size", *, normalize: bool = True
) -> Float32Array:
    """Return Σ_k w_k p_k of every row, (rows, labels); ``normalize`` makes the weights sum to 1."""
    return _mean(predictions, weighting, normalize, _arithmetic_means)


def geometric_mean(
    predictions: TeacherPredictions, weighting: WeightingScheme = "size"
) -> Float32Array:
    """Return softmax(Σ_k w_k log p_k) of every row, (rows, labels), which is ∝ Π_k p_k^{w_k}."""
    return _mean(predictions, weighting, True, _geometric_means)


def _arithmetic_means(
    predictions: TeacherPredictions, rows: slice, weights: Float32Array
) -> Float32Array:
    return weighted_sum(weights, read_teachers(predictions, rows))


def _geometric_means(
    predictions: TeacherPredictions, rows: slice, weights: Float32Array
) -> Float32Array:
    logs = (np.log(probs, out=probs) for probs in read_teachers(predictions, rows))
    return torch.softmax(torch.from_numpy(weighted_sum(weights, logs)), dim=1).numpy()


def _mean(
    predictions: TeacherPredictions,
    weighting: WeightingScheme,
    normalize: bool,
    mean: Callable[[TeacherPredictions, slice, Float32Array], Float32Array],
) -> Float32Array:
    """Return the ``mean`` of every row, (rows, labels), which takes the rows and their weights."""
    if predictions.robust != "none":
        blocks = iter_chunks(predictions, weighting)
        centers = [
            robust_aggregate(predictions.robust, weights, probs) for probs, weights in blocks
        ]
        return np.concatenate(centers).astype(np.float32)
    result = np.empty((predictions.num_samples, predictions.num_classes), np.float32)
    for rows in chunk_slices(predictions):
        answers = read_teachers(predictions, rows)  # for weights that depend on them, read twice
        weights = compute_weights(predictions, rows, answers, weighting, normalize=normalize)
        result[rows] = mean(predictions, rows, weights)
    return result
