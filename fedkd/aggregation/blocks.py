"""The teachers' answers as all that makes targets reads them: float32, a block of rows at a time.

Memory use is bounded by the chunk size, and results are bitwise independent of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np
import torch

from fedkd.aggregation.weights import Scheme, teacher_weights
from fedkd.arrays import AnyArray, Float32Array
from fedkd.protocol.encoding import decode
from fedkd.protocol.intake import FLOOR, Intake, read_bias

NUMBERS_AT_ONCE = 2**22  # of all teachers in a block, 16 MiB
NUMBERS_IN_CACHE = 2**18  # of one teacher, 1 MiB


def read_blocks(
    intake: Intake, scheme: Scheme, *, normalise: bool = True
) -> Iterator[tuple[Float32Array, Float32Array]]:
    """Yield probabilities (teachers, rows, labels) and weights (teachers, rows), in row order.

    A teacher that did not answer a row answers uniformly there, with weight 0.
    """
    for rows in row_blocks(intake, len(intake.parties)):
        probs = np.stack(list(read_teachers(intake, rows)))
        yield probs, weights_of(intake, rows, probs, scheme, normalise=normalise)


def row_blocks(intake: Intake, teachers: int = 1) -> Iterator[slice]:
    """Yield consecutive rows, as many as should be held of so many teachers at once."""
    numbers = min(NUMBERS_IN_CACHE, NUMBERS_AT_ONCE // teachers)
    step = max(1, numbers // intake.labels)
    for start in range(0, intake.rows, step):
        yield slice(start, min(start + step, intake.rows))


def read_teachers(intake: Intake, rows: slice) -> Iterator[Float32Array]:
    """Yield what each teacher answers on some rows, as :func:`read_teacher` returns it."""
    return (read_teacher(intake, number, rows) for number in range(len(intake.parties)))


def read_teacher(intake: Intake, number: int, rows: slice) -> Float32Array:
    """Return a teacher's p_k ← (p_k + 1e-6) g_k / Σ on some rows, (rows, labels); g the gains."""
    stored = intake.stored(intake.parties[number], rows)
    if stored.dtype == np.float16:  # torch converts half precision faster than NumPy
        stored = torch.from_numpy(stored).float().numpy()
    probs = decode(stored, intake.labels)
    probs += np.float32(FLOOR)
    if intake.gains is not None:
        probs *= intake.gains[number].astype(np.float32)
    probs /= probs.sum(axis=1, keepdims=True)
    if intake.present is not None:
        probs[~intake.present[number, rows]] = 1 / intake.labels
    return probs


def weights_of(
    intake: Intake,
    rows: slice,
    answers: Iterable[Float32Array],
    scheme: Scheme,
    *,
    normalise: bool = True,
) -> Float32Array:
    """Return the teachers' weights on some rows of an intake, (teachers, rows).

    Args:
        intake: says how many rows each teacher was trained on, and which answers are missing.
        rows: the rows' numbers in the intake.
        answers: each teacher's on these rows, (rows, labels); read where the scheme needs them.
        scheme: how a teacher is weighted, see :func:`~fedkd.aggregation.weights.teacher_weights`.
        normalise: whether the weights of a row sum to one.
    """
    factors = np.ones((len(intake.parties), 1))  # alike on all rows as long as nothing differs
    if intake.present is not None:
        factors = factors * intake.present[:, rows]
    if intake.trust is not None:
        factors = factors * (
            intake.trust[:, None] if intake.trust.ndim == 1 else intake.trust[:, rows]
        )
    bias = read_bias(intake.bias, intake.gains)
    weights = teacher_weights(
        scheme, answers, intake.sizes, bias, normalise=normalise, factors=factors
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
