"""Sinkhorn with one shared Gibbs kernel, compiled: 48 pairs abreast, each leaving when it is done.

With K the kernel divided by its diagonal and K − I = R, a pair (a, b) is solved by::

    u, s = begin(a, b)
    until the L1 error of the marginals is at most the tolerance:
        q = Rᵀ u                                  products.py, a few pairs at a time
        v = the v with v (q + u') = b and u' (s + v) = a        elimination.py, label by label
        s = R v
        u = the u with u (s + v') = a and v' (q + u) = b        over-relaxed, as v is
    f = −ε log(s + v),  g = −ε log(diagonal · b / v)

The over-relaxation w = 2/(1 + √(1 − rate)) follows the rate at which a pair's error falls (Young
1971; for Sinkhorn: Thibault et al., Algorithms 14(5), 2021).

A slot whose pair has converged takes the next pair. What happens in a slot does not depend on the
others, so an answer is the same bit for bit in any company.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import FloatArray, Int64Array, check_indices, check_shape
from fedkd._utils.jit import jit_compile
from fedkd.transport._kernels import elimination, products
from fedkd.transport.kernel import VECTOR_BYTES, GibbsKernel

init_scalings: Any = elimination.init_scalings
write_potentials: Any = elimination.write_potentials
update: Any = elimination.update
update_with_error: Any = elimination.update_with_error
multiply_one: Any = products.multiply_one
multiply_two: Any = products.multiply_two
multiply_three: Any = products.multiply_three

# Mass below this is no mass: denormal numbers would slow every product a hundredfold.
MIN_MASS = {torch.float32: 1e-25, torch.float64: 1e-200}
MAX_RELAXATION, RELAXATION_DECAY = 0.75, 0.7
MAX_CONTRACTION_RATE = 0.9995
NUM_SLOTS = 48
SETTLED = 0.5  # of the root of the rounding error: from there on steps are plain, see elimination
ROW_CHUNK_SIZE, PANEL_CHUNK_SIZE = products.ROW_CHUNK_SIZE, products.PANEL_CHUNK_SIZE


def solve_compiled(
    a: Tensor, b: Tensor, gibbs: GibbsKernel, kernel: Tensor, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor]:
    """Return the dual solution of many pairs.

    Args:
        a: first marginals, (rows, labels); row k serves pairs k·n … k·n + n − 1.
        b: second marginals, (pairs, labels), with pairs = rows · n.
        gibbs: ground cost and ε.
        kernel: the kernel of ``gibbs`` in the dtype of ``a`` and ``b``.
        iterations: most steps of a pair.
        tolerance: L1 error of both marginals at which a pair stops.

    Returns:
        f of mean 0 and g, (pairs, labels); the value <a, f> + <b, g>, the steps and a bound of the
        L1 error, (pairs,). A pair that left the range of the kernel is not a number.
    """
    packed, pairs, labels = gibbs.packed(kernel), len(b), len(gibbs.cost)
    teachers = max(1, pairs // max(1, len(a)))
    check_shape("a", a.shape, (len(a), labels))
    check_shape("b", b.shape, (len(a) * teachers, labels))
    width = len(packed.padding)
    x, y = (_padded(r.contiguous().numpy(), width, MIN_MASS[b.dtype]) for r in (a, b))
    f, g = b.new_empty(2, pairs, width)
    value, error = b.new_empty(2, pairs)
    steps = torch.empty(pairs, dtype=torch.int64)
    _solve(
        x,
        y,
        np.arange(pairs),
        *packed.arrays,
        packed.mean_entry,
        gibbs.epsilon,
        labels,
        teachers,
        iterations,
        tolerance,
        f.view(-1).numpy(),
        g.view(-1).numpy(),
        value.numpy(),
        steps.numpy(),
        error.numpy(),
    )
    return f[:, :labels], g[:, :labels], value, steps, error


def pad_marginals(targets: Tensor, gibbs: GibbsKernel) -> Tensor:
    """Return (..., width) float32 of ``targets`` (..., labels), as :func:`total_cost_compiled` reads."""
    check_shape("targets", targets.shape, (*targets.shape[:-1], len(gibbs.cost)))
    flat = targets.float().reshape(-1, targets.shape[-1]).contiguous()
    width = len(gibbs.packed(flat).padding)
    padded = _padded(flat.numpy(), width, MIN_MASS[torch.float32])
    return torch.from_numpy(padded).view(*targets.shape[:-1], width)


def total_cost_compiled(
    a: Tensor,
    targets: Tensor,
    weights: Tensor,
    indices: Tensor,
    gibbs: GibbsKernel,
    *,
    iterations: int,
    tolerance: float,
) -> tuple[float, Tensor, int] | None:
    """Return what a batch of students is transported for, with its gradient.

    Args:
        a: the students' distributions, (batch, labels) float32.
        targets: those of the teachers, from :func:`pad_marginals`, (rows, teachers, width).
        weights: w, (rows, teachers) float32, contiguous as the targets are.
        indices: which of the rows belong to the batch, (batch,) int64.
        gibbs: ground cost and ε.
        iterations: most steps of a pair.
        tolerance: L1 error of both marginals at which a pair stops.

    Returns:
        Σ w value over all pairs; Σ_k w_k f_k, (batch, labels); how many pairs converged. None where
        a pair left the range of the kernel.
    """
    packed, gradient = gibbs.packed(a), torch.zeros_like(a)
    check_shape("rows", indices.shape, (len(a),))
    check_shape("a", a.shape, (len(a), len(gibbs.cost)))
    check_shape("targets", targets.shape, (*targets.shape[:2], len(packed.padding)))
    check_shape("weights", weights.shape, tuple(targets.shape[:2]))
    check_indices("rows", indices.numpy(), len(targets))
    value, converged = _total(
        a.contiguous().numpy(),
        targets.view(-1).numpy(),
        weights.numpy(),
        indices.numpy(),
        *packed.arrays,
        packed.mean_entry,
        gibbs.epsilon,
        iterations,
        tolerance,
        MIN_MASS[a.dtype],
        gradient.numpy(),
    )
    return (value, gradient, converged) if math.isfinite(value) else None


@jit_compile
def _padded(rows: FloatArray, width: int, least: float) -> FloatArray:
    """Return the rows with zeros up to ``width`` and instead of masses below ``least``, flat."""
    zero, threshold = rows.dtype.type(0), rows.dtype.type(least)
    padded = np.empty((rows.shape[0], width), rows.dtype)
    for i in range(rows.shape[0]):
        for j in range(rows.shape[1]):
            padded[i, j] = rows[i, j] if rows[i, j] > threshold else zero
        padded[i, rows.shape[1] :] = 0
    return padded.reshape(-1)


@jit_compile
def _multiply(
    rows: FloatArray,
    slots: Int64Array,
    first: int,
    matrix: FloatArray,
    num_classes: int,
    sums: FloatArray,
    width: int,
    panels: int,
) -> None:
    """Multiply a few rows with a matrix, where registers allow three panels at a time or two.

    Arguments as of :mod:`fedkd.transport._kernels.products`; ``panels`` is how many the matrix has.
    """
    panel = 0
    while PANEL_CHUNK_SIZE > 1 and panels - panel > 1:
        if panels - panel in (2, 4):
            multiply_two(rows, slots, first, matrix, num_classes, sums, width, panel)
            panel += 2
        else:
            multiply_three(rows, slots, first, matrix, num_classes, sums, width, panel)
            panel += 3
    while panel < panels:
        multiply_one(rows, slots, first, matrix, num_classes, sums, width, panel)
        panel += 1


@jit_compile
def _optimal_relaxation(relaxation: float, rate: float, largest: float) -> float:
    """Return the over-relaxation for a pair whose error falls by ``rate`` a step at this one.

    The rate of plain steps is read off Young's relation between both, and the optimum off that.
    """
    if not rate > relaxation:
        return relaxation  # as fast as this relaxation allows
    w = 1 + relaxation
    plain_rate = min((rate + relaxation) ** 2 / (rate * w * w), MAX_CONTRACTION_RATE)
    optimum: float = 2 / (1 + np.sqrt(1 - plain_rate)) - 1
    return min(max(relaxation, optimum), largest)


@jit_compile
def _next_relaxation(
    relaxation: float, largest: float, error: float, last_error: float, step: int, settled: float
) -> float:
    """Return the relaxation of the next step; −1 from the first error below ``settled`` on."""
    if error < settled or relaxation < 0:
        return -1.0
    # The first steps tell nothing of the rate; two are taken with every relaxation.
    if step > 2 and step % 2:
        relaxation = _optimal_relaxation(relaxation, error / last_error, largest)
    return min(relaxation, largest)


@jit_compile
def _solve(
    a: FloatArray,
    b: FloatArray,
    b_rows: Int64Array,
    kernel: FloatArray,
    transposed: FloatArray,
    padding: FloatArray,
    log_diagonal: FloatArray,
    mean_entry: float,
    epsilon: float,
    num_classes: int,
    num_teachers: int,
    iterations: int,
    tolerance: float,
    f: FloatArray,
    g: FloatArray,
    values: FloatArray,
    steps: Int64Array,
    errors: FloatArray,
) -> None:
    """Solve all pairs, as the module's docstring says.

    ============  ====================================================================
    a             first marginals, (rows, width), flat; pair k reads row k // teachers
    b             second marginals, (·, width), flat
    b_rows        which row of ``b`` a pair reads, (pairs,)
    kernel        K − I in panels, see :class:`~fedkd.transport.kernel.PackedKernel`
    transposed    the same of its transpose
    padding       1 in the padding of a row, 0 for labels, (width,)
    log_diagonal  (width,)
    mean_entry    of K off its diagonal
    epsilon       ε
    labels        numbers of a row that are no padding
    teachers      pairs that share a row of ``a``
    iterations    most steps of a pair
    tolerance     L1 error of the marginals at which a pair stops
    f             written: (pairs, width), flat
    g             written: (pairs, width), flat; or (width,) where nobody reads it
    values        written: <a, f> + <b, g>, (pairs,)
    steps         written: (pairs,)
    errors        written: (pairs,)
    ============  ====================================================================
    """
    number, width, pairs = b.dtype.type, padding.size, steps.size
    panels = width * b.itemsize // VECTOR_BYTES
    u, v, s, q = np.zeros((4, (NUM_SLOTS + 1) * width), b.dtype)
    relaxation, error_now, last_error, largest = np.zeros((4, NUM_SLOTS), b.dtype)
    largest[:] = MAX_RELAXATION
    settled = number(SETTLED * np.sqrt(np.finfo(b.dtype).eps))
    # The pair of a slot, where its marginals begin in b and a, and its steps.
    pair, b_at, a_at, count = np.zeros((4, NUM_SLOTS), np.int64)
    # The active slots in front, then the spare one that fills a group.
    slots = np.full(NUM_SLOTS + ROW_CHUNK_SIZE, NUM_SLOTS)
    active = next_pair = min(NUM_SLOTS, pairs)
    for i in range(active):
        slots[i] = pair[i] = i
    while active:
        for k in range(active):
            i = slots[k]
            if count[i] == 0:
                b_at[i], a_at[i] = b_rows[pair[i]] * width, pair[i] // num_teachers * width
                init_scalings(a, a_at[i], b, b_at[i], number(mean_entry), u, s, i * width, width)
        for first in range(0, active, ROW_CHUNK_SIZE):
            last = min(first + ROW_CHUNK_SIZE, active)
            _multiply(u, slots, first, kernel, num_classes, q, width, panels)
            for k in range(first, last):
                i = slots[k]
                update(q, s, u, v, i * width, b, b_at[i], a, a_at[i], relaxation[i], width)
            _multiply(v, slots, first, transposed, num_classes, s, width, panels)
            for k in range(first, last):
                i = slots[k]
                error_now[i] = update_with_error(
                    s, q, v, u, i * width, a, a_at[i], b, b_at[i], relaxation[i], width
                )
        k = 0
        while k < active:
            i = slots[k]
            count[i] += 1
            step, error, k = count[i], error_now[i], k + 1
            if step < iterations and error > tolerance:
                if error > last_error[i] and step > 1:
                    # For good: a pair that may speed up again can go round in circles.
                    largest[i] *= number(RELAXATION_DECAY)
                relaxation[i] = _next_relaxation(
                    relaxation[i], largest[i], error, last_error[i], step, settled
                )
                last_error[i] = error
                continue
            values[pair[i]] = write_potentials(
                s,
                q,
                u,
                v,
                i * width,
                a,
                a_at[i],
                b,
                b_at[i],
                padding,
                log_diagonal,
                number(epsilon),
                num_classes,
                width,
                f,
                pair[i] * width,
                g,
                pair[i] * width if g.size > width else 0,
            )
            steps[pair[i]], errors[pair[i]] = step, error
            relaxation[i], largest[i], count[i] = 0, MAX_RELAXATION, 0
            if next_pair < pairs:
                pair[i], next_pair = next_pair, next_pair + 1
            else:  # the last active slot takes this one's place
                k, active = k - 1, active - 1
                slots[k], slots[active] = slots[active], NUM_SLOTS


@jit_compile
def _total(
    a: FloatArray,
    targets: FloatArray,
    weights: FloatArray,
    indices: Int64Array,
    kernel: FloatArray,
    transposed: FloatArray,
    padding: FloatArray,
    log_diagonal: FloatArray,
    mean_entry: float,
    epsilon: float,
    iterations: int,
    tolerance: float,
    min_mass: float,
    gradient: FloatArray,
) -> tuple[float, int]:
    """Return Σ w value and how many pairs converged, and add Σ_k w_k f_k to ``gradient``.

    Arguments as of :func:`total_cost_compiled` and :func:`_solve`. Teachers are added in their order, so
    that a row's sum does not depend on the batch.
    """
    (batch, labels), teachers, width = a.shape, weights.shape[1], padding.size
    pairs = batch * teachers
    target_rows = np.empty(pairs, np.int64)
    for i in range(batch):
        for k in range(teachers):
            target_rows[i * teachers + k] = indices[i] * teachers + k
    f, g = np.empty(pairs * width, a.dtype), np.empty(width, a.dtype)
    values, errors = np.empty((2, pairs), a.dtype)
    _solve(
        _padded(a, width, min_mass),
        targets,
        target_rows,
        kernel,
        transposed,
        padding,
        log_diagonal,
        mean_entry,
        epsilon,
        labels,
        teachers,
        iterations,
        tolerance,
        f,
        g,
        values,
        np.empty(pairs, np.int64),
        errors,
    )
    total, converged = 0.0, 0
    for i in range(batch):
        for k in range(teachers):
            pair, weight = i * teachers + k, weights[indices[i], k]
            converged += errors[pair] <= tolerance
            total += weight * values[pair]
            for j in range(labels):
                gradient[i, j] += weight * f[pair * width + j]
    return total, converged
