"""Weighted arithmetic and geometric means of teacher predictions.

If ``predictions.robust`` is ``median``, the median replaces either mean.
"""

from collections.abc import Callable, Iterable

import numpy as np

from fedkd._utils.arrays import AnyArray, Float32Array
from fedkd.aggregation.chunks import (
    chunk_slices,
    compute_weights,
    iter_chunks,
    read_teachers,
    weighted_sum,
)
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.robust import weighted_median
from fedkd.aggregation.weights import WeightingScheme


def mixture(
    predictions: Ensemble, weighting: WeightingScheme = "size", *, normalize: bool = True
) -> Float32Array:
    """Return the teachers' weighted mean Σ_k w_k p_k, shape (num_samples, num_classes)."""
    return _mean(predictions, weighting, normalize, weighted_sum)


def geometric_mean(predictions: Ensemble, weighting: WeightingScheme = "size") -> Float32Array:
    """Return the normalized geometric mean softmax(Σ_k w_k log p_k) of each sample."""
    return _mean(predictions, weighting, True, weighted_geometric_mean)


def weighted_geometric_mean(weights: AnyArray, teachers: Iterable[AnyArray]) -> AnyArray:
    """Return the normalized geometric mean of teacher probabilities, overwriting ``teachers``.

    Args:
        weights: Weights, shape (num_teachers, num_samples).
        teachers: Each teacher's probabilities, shape (num_samples, num_classes).
    """
    import torch  # noqa: PLC0415  # not needed for settings

    logs = (np.log(probs, out=probs) for probs in teachers)
    return torch.softmax(torch.from_numpy(weighted_sum(weights, logs)), dim=1).numpy()


def _mean(
    predictions: Ensemble,
    weighting: WeightingScheme,
    normalize: bool,
    mean: Callable[[Float32Array, Iterable[Float32Array]], Float32Array],
) -> Float32Array:
    if predictions.robust == "median":
        chunks = iter_chunks(predictions, weighting)
        centers = [weighted_median(w, probs) for probs, w in chunks]
        return np.concatenate(centers).astype(np.float32)
    result = np.empty((predictions.num_samples, predictions.num_classes), np.float32)
    for rows in chunk_slices(predictions):
        teachers = read_teachers(predictions, rows)  # lazy: only read if the weights need them
        weights = compute_weights(predictions, rows, teachers, weighting, normalize=normalize)
        result[rows] = mean(weights, read_teachers(predictions, rows))
    return result
