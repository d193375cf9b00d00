"""The teachers' answers as all that makes targets reads them: float32, a block of rows at a time.

Memory use is bounded by the chunk size, and results are bitwise independent of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np
import torch

from fedkd._utils.arrays import AnyArray, Float32Array
from fedkd.aggregation.weights import WeightingScheme, teacher_weights
from fedkd.protocol.encoding import decode
from fedkd.protocol.predictions import PROB_FLOOR, TeacherPredictions, correct_bias

MAX_CHUNK_FLOATS = 2**22  # of all teachers in a block, 16 MiB
CPU_CACHE_FLOATS = 2**18  # of one teacher, 1 MiB


def iter_chunks(
    predictions: TeacherPredictions, weighting: WeightingScheme, *, normalize: bool = True
) -> Iterator[tuple[Float32Array, Float32Array]]:
    """Yield probabilities (teachers, rows, labels) and weights (teachers, rows), in row order.

    A teacher that did not answer a row answers uniformly there, with weight 0.
    """
    for rows in chunk_slices(predictions, len(predictions.clients)):
        probs = np.stack(list(read_teachers(predictions, rows)))
        yield probs, compute_weights(predictions, rows, probs, weighting, normalize=normalize)


def chunk_slices(predictions: TeacherPredictions, num_teachers: int = 1) -> Iterator[slice]:
    """Yield consecutive rows, as many as should be held of so many teachers at once."""
    numbers = min(CPU_CACHE_FLOATS, MAX_CHUNK_FLOATS // num_teachers)
    step = max(1, numbers // predictions.num_classes)
    for start in range(0, predictions.num_samples, step):
        yield slice(start, min(start + step, predictions.num_samples))


def read_teachers(predictions: TeacherPredictions, rows: slice) -> Iterator[Float32Array]:
    """Yield what each teacher answers on some rows, as :func:`read_teacher` returns it."""
    return (read_teacher(predictions, number, rows) for number in range(len(predictions.clients)))


def read_teacher(predictions: TeacherPredictions, teacher_index: int, rows: slice) -> Float32Array:
    """Return a teacher's p_k ← (p_k + 1e-6) g_k / Σ on some rows, (rows, labels); g the gains."""
    stored = predictions.read_raw(predictions.clients[teacher_index], rows)
    if stored.dtype == np.float16:  # torch converts half precision faster than NumPy
        stored = torch.from_numpy(stored).float().numpy()
    probs = decode(stored, predictions.num_classes)
    probs += np.float32(PROB_FLOOR)
    if predictions.prior_factors is not None:
        probs *= predictions.prior_factors[teacher_index].astype(np.float32)
    probs /= probs.sum(axis=1, keepdims=True)
    if predictions.mask is not None:
        probs[~predictions.mask[teacher_index, rows]] = 1 / predictions.num_classes
    return probs


def compute_weights(
    predictions: TeacherPredictions,
    rows: slice,
    teacher_probs: Iterable[Float32Array],
    weighting: WeightingScheme,
    *,
    normalize: bool = True,
) -> Float32Array:
    """Return the teachers' weights on some rows of an intake, (teachers, rows).

    Args:
        predictions: says how many rows each teacher was trained on, and which answers are missing.
        rows: the rows' numbers in the intake.
        teacher_probs: each teacher's on these rows, (rows, labels); read where the scheme needs them.
        weighting: how a teacher is weighted, see :func:`~fedkd.aggregation.weights.teacher_weights`.
        normalize: whether the weights of a row sum to one.
    """
    factors = np.ones((len(predictions.clients), 1))  # alike on all rows as long as nothing differs
    if predictions.mask is not None:
        factors = factors * predictions.mask[:, rows]
    if predictions.trust_weights is not None:
        factors = factors * (
            predictions.trust_weights[:, None]
            if predictions.trust_weights.ndim == 1
            else predictions.trust_weights[:, rows]
        )
    bias = correct_bias(predictions.bias, predictions.prior_factors)
    weights = teacher_weights(
        weighting,
        teacher_probs,
        predictions.client_sizes,
        bias,
        normalize=normalize,
        factors=factors,
    )
    shape = (len(weights), rows.stop - rows.start)
    return np.ascontiguousarray(np.broadcast_to(weights, shape), np.float32)


def weighted_sum(weights: Float32Array, values: Iterable[AnyArray]) -> Float32Array:
    """Return Σ_k w_k v_k (rows, labels) of w (teachers, rows) and v (teachers, rows, labels).

    Teachers are added one by one, in order: sums that numpy arranges differ in their last bits.
    """
    total: Float32Array | None = None
    for weight, value in zip(weights, values, strict=True):
        total = np.zeros(value.shape, np.float32) if total is None else total
        total += weight[:, None] * value.astype(np.float32, copy=False)
    assert total is not None
    return total
