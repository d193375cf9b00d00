"""Chunked reading of teacher predictions and weights in float32.

Memory use is bounded by the chunk size, and results are bitwise independent of it.
"""

from collections.abc import Iterable, Iterator

import numpy as np

from fedkd._utils.arrays import AnyArray, Float32Array
from fedkd.aggregation.ensemble import PROB_FLOOR, Ensemble, correct_bias
from fedkd.aggregation.weights import WeightingScheme, scheme_weights

MAX_CHUNK_FLOATS = 2**22  # 16 MiB per chunk across all teachers
CPU_CACHE_FLOATS = 2**18  # 1 MiB per chunk for one teacher


def iter_chunks(
    predictions: Ensemble, weighting: WeightingScheme, *, normalize: bool = True
) -> Iterator[tuple[Float32Array, Float32Array]]:
    """Yield the teachers' probabilities and weights for consecutive chunks of samples.

    The shapes are (num_teachers, chunk_size, num_classes) and (num_teachers, chunk_size). A missing
    prediction is uniform and has weight 0.
    """
    for rows in chunk_slices(predictions, predictions.num_teachers):
        probs = np.stack(list(read_teachers(predictions, rows)))
        yield probs, compute_weights(predictions, rows, probs, weighting, normalize=normalize)


def chunk_slices(predictions: Ensemble, num_teachers: int = 1) -> Iterator[slice]:
    """Yield sample slices small enough to load for ``num_teachers`` teachers at once."""
    max_floats = min(CPU_CACHE_FLOATS, MAX_CHUNK_FLOATS // num_teachers)
    step = max(1, max_floats // predictions.num_classes)
    for start in range(0, predictions.num_samples, step):
        yield slice(start, min(start + step, predictions.num_samples))


def read_teachers(predictions: Ensemble, rows: slice) -> Iterator[Float32Array]:
    """Yield each teacher's smoothed, prior-corrected probabilities for a chunk of samples."""
    return (read_teacher(predictions, index, rows) for index in range(predictions.num_teachers))


def read_teacher(predictions: Ensemble, teacher_index: int, rows: slice) -> Float32Array:
    """Read a teacher's smoothed, prior-corrected probabilities, shape (chunk_size, num_classes)."""
    if predictions.soft_labels is not None:  # A floor would outweigh them at a high temperature.
        return predictions.soft_labels[rows].copy()
    probs = predictions.read(teacher_index, rows)
    probs += np.float32(PROB_FLOOR)
    if predictions.consensus is not None:
        probs = predictions.consensus.complete(probs, teacher_index, rows) + np.float32(PROB_FLOOR)
    if predictions.prior_factors is not None:
        probs *= predictions.prior_factors[teacher_index].astype(np.float32)
    probs /= probs.sum(axis=1, keepdims=True)
    if predictions.mask is not None:
        probs[~predictions.mask[teacher_index, rows]] = 1 / predictions.num_classes
    return probs


def compute_weights(
    predictions: Ensemble,
    rows: slice,
    teacher_probs: Iterable[Float32Array],
    weighting: WeightingScheme,
    *,
    normalize: bool = True,
) -> Float32Array:
    """Compute aggregation weights for a chunk of samples, shape (num_teachers, chunk_size).

    Calls :func:`~fedkd.aggregation.weights.scheme_weights` with the stored mask and trust weights.

    Args:
        predictions: The ensemble.
        rows: The samples of the chunk.
        teacher_probs: Each teacher's probabilities, shape (chunk_size, num_classes).
        weighting: Weighting scheme.
        normalize: Whether each sample's weights are scaled to sum to 1.
    """
    factors = np.ones((predictions.num_teachers, 1))  # broadcast over samples
    if predictions.mask is not None:
        factors = factors * predictions.mask[:, rows]
    trust = predictions.trust_weights
    if trust is not None:
        factors = factors * trust[:, None]
    if predictions.instance_weights is not None:
        factors = factors * predictions.instance_weights[:, rows]
    sizes = predictions.client_sizes
    bias = correct_bias(predictions.bias, predictions.prior_factors)
    weights = scheme_weights(
        weighting, teacher_probs, sizes, bias, normalize=normalize, factors=factors
    )
    shape = (len(weights), rows.stop - rows.start)
    return np.ascontiguousarray(np.broadcast_to(weights, shape), np.float32)


def weighted_sum(weights: AnyArray, values: Iterable[AnyArray]) -> AnyArray:
    """Return the weighted sum over teachers, shape (num_samples, num_classes).

    Teachers are added sequentially in the dtype of ``weights``, for bitwise reproducibility.

    Args:
        weights: Weights, shape (num_teachers, num_samples).
        values: One array per teacher, shape (num_samples, num_classes).
    """
    total: AnyArray | None = None
    for weight, value in zip(weights, values, strict=True):
        total = np.zeros(value.shape, weights.dtype) if total is None else total
        total += weight[:, None] * value.astype(weights.dtype, copy=False)
    assert total is not None
    return total
