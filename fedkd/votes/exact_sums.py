"""Sum the votes of many records at once, in arithmetic that no other record can influence.

A record's votes are an outer product: its weights on the queries, times its clipped residual. Their
sum is thus one matrix product. But BLAS rounds each row of an ordinary product according to its
position, and a hostile server could amplify that until removing one record changes the votes of all
others (see :mod:`fedkd.models.rowwise`). Here, nothing that BLAS computes is ever rounded.
:func:`sum_votes` has the proof.

Arrays that are described as integers have the type float64, for which BLAS is fast.
"""

import math
from collections.abc import Iterable

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array

UNIT = 2**15  # the norm of a record's integer weights, and of its clipped integer residual
BLOCK_SIZE = 256  # records
MAX_QUERIES = 2**12
MAX_CLASSES = 2**15
MAX_SENSITIVITY = 2**32
# The default for the kernel behind a record's weights, relative to its total variance. A lower one
# amplifies finer directions, at the price of more noise in the coarse ones.
WHITENING_RIDGE = 0.05
_ROW_BITS = 19  # of a value from -1 to 1, before its row is clipped
_SCORE_BITS = 12
_MAX_SCORE = 2**12
_MARGIN = 1 - 1e-9  # exceeds the relative error of a few rounded operations
_STEPS_PER_NAT = 2**10
# exp(-x) for x up to 32, in multiples of 2⁻³⁰
_DECAY = np.rint(2**30 * np.exp(-np.arange(32 * _STEPS_PER_NAT) / _STEPS_PER_NAT)) / 2**30


def to_integers(values: Float64Array, bits: int, limit: float) -> Float64Array:
    """Clip values of any shape to ±``limit``, and round them to integers in units of 2^-``bits``.

    Example:
        >>> to_integers(np.array([0.3, np.inf, np.nan]), bits=4, limit=2)
        array([ 5., 32.,  0.])
    """
    clipped = np.clip(values, -limit, limit, dtype=np.float64)
    clipped[np.isnan(clipped)] = 0
    clipped *= 2**bits
    return np.asarray(np.rint(clipped, out=clipped))


def decay(values: Float64Array, rate: float = 1.0) -> Float64Array:
    """Look up exp(-``rate`` · x) for finite x ≥ 0 of any shape, as multiples of 2⁻³⁰ from 0 to 1.

    ``np.exp`` promises no particular rounding, so its vector and scalar code might differ.
    """
    steps = values * (rate * _STEPS_PER_NAT)
    steps += 0.5
    np.clip(steps, 0, len(_DECAY) - 1, out=steps)
    return np.asarray(_DECAY.take(steps.astype(np.intp), out=steps, mode="clip"))


def clip_rows(rows: Float64Array, max_norm: float) -> Float64Array:
    """Clip rows of values from -1 to 1 to ``max_norm``, in units in which that is :data:`UNIT`.

    Args:
        rows: Shape (num_samples, width), with a width of at most 2¹⁵.
        max_norm: A positive L2 norm.

    Returns:
        Integers of the same shape. For any input, no row has an L2 norm above :data:`UNIT`.

    Example:
        >>> clip_rows(np.array([[0.25, 0], [1, 1]]), max_norm=0.5)
        array([[16383.,     0.],
               [23170., 23170.]])
    """
    integers = to_integers(rows, _ROW_BITS, 1)
    norms = np.sqrt(np.einsum("ij,ij->i", integers, integers))
    integers *= (UNIT * _MARGIN / np.maximum(norms, max(max_norm * 2**_ROW_BITS, 1)))[:, None]
    return np.asarray(np.trunc(integers, out=integers))


def sum_votes(
    blocks: Iterable[Float64Array],
    labels: Int64Array,
    scores: Float64Array,
    *,
    residual_norm: float,
    sensitivity: int,
) -> Int64Array:
    """Return the sum of all records' votes, which one record changes by at most ``sensitivity``.

    **Claim.** Let each record's row of ``blocks`` depend only on that record and on public values.
    For any ``scores``, adding or removing a record at any position then changes the result by at
    most ``sensitivity`` in L2 norm.

    **Proof.** We assume IEEE 754 doubles, matrix products that add up the products of their entries
    in any order (with or without fused multiply-add), and fewer than 2³² records.

    1. *Every sum is exact.* If the absolute values of some integers total at most 2⁵³, then each
       partial sum is a double, and no order of adding them rounds. The totals are at most:

       - 2¹⁵ · (2¹⁹)² = 2⁵³ for a squared norm in :func:`clip_rows`,
       - 2¹² · 2¹⁵ · 2²⁴ = 2⁵¹ for a logit,
       - 2¹⁵ · 2³⁰ for the softmax's denominator, in units of 2⁻³⁰, and
       - 2⁸ · 2¹⁵ · 2¹⁵ for a block's votes. The blocks are added as int64, and stay below 2⁶².

    2. *Records are independent.* Every other operation is a maximum within a row, a table lookup,
       or an elementwise +, −, ×, ÷, square root, clipping or rounding, whose result IEEE 754
       defines. All values are finite after :func:`to_integers`, and the denominator is at least 1.
       A record's integer weights a and residual b thus depend on no other record, and neither on
       its position nor on the size of its block. The total is exactly T = Σ a bᵀ.
    3. *A record is bounded.* :func:`clip_rows` multiplies a row by at most ``UNIT`` (1 − 10⁻⁹)
       over its norm. The four rounded operations that follow the exact squared norm err by less
       than 10⁻¹⁵ together, and truncation only shortens. So ‖a‖ and ‖b‖ are at most ``UNIT``, and a
       record changes T by ‖a bᵀ‖ = ‖a‖ ‖b‖ ≤ ``UNIT``².
    4. *Rounding is paid for.* Each of the result's m values is round(k T / ``UNIT``²), computed
       exactly in int64, where k = ``sensitivity`` − ⌈√m⌉. Before rounding, a record changes the
       result by at most k. Rounding moves each value by at most ½, with and without the record, and
       so adds at most √m to the norm of the difference. If k would be negative, the result is 0. ∎

    Args:
        blocks: The weights of consecutive records, from -1 to 1. Each block has the shape
            (≤ ``BLOCK_SIZE``, num_queries), and each row is clipped to a norm of 1.
        labels: The records' class indices, shape (num_samples,).
        scores: The server's untrusted scores, shape (num_queries, num_classes).
        residual_norm: The L2 norm to which a residual is clipped.
        sensitivity: The bound, and roughly the norm of one record's votes if they are clipped.

    Returns:
        Integers of shape (num_queries, num_classes).

    Example:
        >>> weights, labels = np.array([[1.0], [0.5]]), np.array([0, 0])
        >>> sum_votes([weights], labels, np.zeros((1, 2)), residual_norm=1, sensitivity=1002)
        array([[ 750, -750]])
    """
    num_queries, num_classes = scores.shape
    # The proof rests on these limits, so they must also hold if Python skips assertions.
    if num_queries > MAX_QUERIES or num_classes > MAX_CLASSES or sensitivity > MAX_SENSITIVITY:
        raise OverflowError("The votes are too large to be summed exactly.")
    integer_scores = to_integers(scores, _SCORE_BITS, _MAX_SCORE)
    total = np.zeros(scores.shape, np.int64)
    start = 0
    for block in blocks:
        weights = clip_rows(block, 1)
        logits = weights @ integer_scores / (UNIT * 2**_SCORE_BITS)
        odds = decay(logits.max(axis=1, keepdims=True) - logits)
        residuals = -odds / odds.sum(axis=1, keepdims=True)
        residuals[np.arange(len(block)), labels[start : start + len(block)]] += 1
        total += (weights.T @ clip_rows(residuals, residual_norm)).astype(np.int64)
        start += len(block)
    factor = max(sensitivity - (math.isqrt(total.size - 1) + 1), 0)
    # `factor * total` could overflow, so the whole multiples of the divisor are taken out first.
    whole, remainder = np.divmod(total, UNIT**2)
    return np.asarray(factor * whole + (factor * remainder + UNIT**2 // 2) // UNIT**2)
