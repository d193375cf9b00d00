"""JIT-compiled batched Sinkhorn with a shared Gibbs kernel.

With K the kernel divided by its diagonal and R = K − I, a pair (a, b) is solved by::

    u, s = init_scalings(a, b)
    until the L1 marginal error is at most the tolerance:
        q = Rᵀ u                                            # products.py
        solve v (q + u') = b and u' (s + v) = a for v       # elimination.py
        s = R v
        solve u (s + v') = a and v' (q + u) = b for u
    f = −ε log(s + v),  g = −ε log(diagonal · b / v)

Updates are over-relaxed by w = 2/(1 + √(1 − rate)), using each pair's observed convergence rate
(Young, 1971; Thibault et al., Algorithms 14(5), 2021).

Pairs are processed in ``NUM_SLOTS`` independent slots, which are refilled as pairs converge. The
result for a pair is bitwise independent of the rest of the batch.
"""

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

# Smaller masses are flushed to zero, because denormals make products about 100 times slower.
MIN_MASS = {torch.float32: 1e-25, torch.float64: 1e-200}
MAX_RELAXATION = 0.75
RELAXATION_DECAY = 0.7
MAX_CONTRACTION_RATE = 0.9995
NUM_SLOTS = 48
STANDARD_UPDATE_THRESHOLD = (
    0.5  # switch to standard updates at an error of this times √(machine epsilon)
)
ROW_CHUNK_SIZE = products.ROW_CHUNK_SIZE
PANEL_CHUNK_SIZE = products.PANEL_CHUNK_SIZE


def solve_compiled(
    a: Tensor, b: Tensor, gibbs: GibbsKernel, kernel: Tensor, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor]:
    """Solve a batch of entropic optimal transport problems with Numba-compiled Sinkhorn.

    Args:
        a: Source distributions, shape (batch_size, num_classes).
        b: Target distributions, shape (batch_size * num_teachers, num_classes). Each row of ``a``
            is paired with ``num_teachers`` consecutive rows.
        gibbs: Ground cost and regularization.
        kernel: The kernel of ``gibbs`` in the marginals' dtype, shape (num_classes, num_classes).
        iterations: Maximum number of Sinkhorn iterations.
        tolerance: Convergence threshold on each pair's L1 marginal error.

    Returns:
        The fields of :class:`~fedkd.transport.sinkhorn.SinkhornOutput`, with NaN for pairs that
        overflow.
    """
    packed = gibbs.packed(kernel)
    num_pairs = len(b)
    num_classes = len(gibbs.cost)
    num_teachers = max(1, num_pairs // max(1, len(a)))
    check_shape("a", a.shape, (len(a), num_classes))
    check_shape("b", b.shape, (len(a) * num_teachers, num_classes))
    width = len(packed.padding)
    x, y = (_padded(r.contiguous().numpy(), width, MIN_MASS[b.dtype]) for r in (a, b))
    f, g = b.new_empty(2, num_pairs, width)
    value, error = b.new_empty(2, num_pairs)
    steps = torch.empty(num_pairs, dtype=torch.int64)
    _solve(
        x,
        y,
        np.arange(num_pairs),
        *packed.arrays,
        packed.mean_entry,
        gibbs.epsilon,
        num_classes,
        num_teachers,
        iterations,
        tolerance,
        f.view(-1).numpy(),
        g.view(-1).numpy(),
        value.numpy(),
        steps.numpy(),
        error.numpy(),
    )
    return f[:, :num_classes], g[:, :num_classes], value, steps, error


def pad_marginals(targets: Tensor, gibbs: GibbsKernel) -> Tensor:
    """Cast targets to float32 and pad them to the SIMD width for :func:`total_cost_compiled`.

    Args:
        targets: Teacher probabilities, shape (..., num_classes).
        gibbs: Ground cost and regularization.

    Returns:
        Zero-padded probabilities, shape (..., width).
    """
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
    """Compute a batch's weighted student-teacher transport cost with Numba-compiled Sinkhorn.

    Args:
        a: Float32 student probabilities, shape (batch_size, num_classes).
        targets: Output of :func:`pad_marginals`, shape (num_samples, num_teachers, width).
        weights: Contiguous float32 teacher weights, shape (num_samples, num_teachers).
        indices: Sample indices of the batch, int64, shape (batch_size,).
        gibbs: Ground cost and regularization.
        iterations: Maximum number of Sinkhorn iterations.
        tolerance: Convergence threshold on each pair's L1 marginal error.

    Returns:
        The total cost, its gradient in ``a`` and the number of converged pairs, or None if any pair
        overflows.
    """
    packed = gibbs.packed(a)
    gradient = torch.zeros_like(a)
    check_shape("indices", indices.shape, (len(a),))
    check_shape("a", a.shape, (len(a), len(gibbs.cost)))
    check_shape("targets", targets.shape, (*targets.shape[:2], len(packed.padding)))
    check_shape("weights", weights.shape, tuple(targets.shape[:2]))
    check_indices("indices", indices.numpy(), len(targets))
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
def _padded(rows: FloatArray, width: int, min_mass: float) -> FloatArray:
    """Zero-pad rows to ``width``, flush values up to ``min_mass`` to zero and flatten."""
    zero = rows.dtype.type(0)
    threshold = rows.dtype.type(min_mass)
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
    """Multiply a chunk of rows by a matrix that is stored as SIMD-width column blocks."""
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
def _optimal_relaxation(relaxation: float, rate: float, cap: float) -> float:
    """Estimate the optimal over-relaxation from the observed error ratio by Young's formula."""
    if not rate > relaxation:
        return relaxation  # as fast as this relaxation allows
    w = 1 + relaxation
    plain_rate = min((rate + relaxation) ** 2 / (rate * w * w), MAX_CONTRACTION_RATE)
    optimum: float = 2 / (1 + np.sqrt(1 - plain_rate)) - 1
    return min(max(relaxation, optimum), cap)


@jit_compile
def _next_relaxation(
    relaxation: float, cap: float, error: float, last_error: float, step: int, cutoff: float
) -> float:
    """Return Sinkhorn's next over-relaxation, or −1 (plain updates) if ``error < cutoff``."""
    if error < cutoff or relaxation < 0:
        return -1.0
    # Early iterations do not reflect the asymptotic rate. Each relaxation is used for two.
    if step > 2 and step % 2:
        relaxation = _optimal_relaxation(relaxation, error / last_error, cap)
    return min(relaxation, cap)


@jit_compile
def _solve(  # noqa: PLR0915  # one compiled loop over shared state arrays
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
    """Run Sinkhorn on all pairs of marginals, writing the results to the output arrays.

    Marginals and potentials are flattened from padded rows. Pair k uses row ``k // num_teachers``
    of ``a`` and row ``b_rows[k]`` of ``b``. If ``g`` is not needed, it can be a single scratch row.
    ``kernel`` to ``mean_entry`` are the fields of :class:`~fedkd.transport.kernel.PackedKernel`.
    """
    scalar = b.dtype.type
    width = padding.size
    num_pairs = steps.size
    panels = width * b.itemsize // VECTOR_BYTES
    u, v, s, q = np.zeros((4, (NUM_SLOTS + 1) * width), b.dtype)
    relaxation, error_now, last_error, cap = np.zeros((4, NUM_SLOTS), b.dtype)
    cap[:] = MAX_RELAXATION
    cutoff = scalar(STANDARD_UPDATE_THRESHOLD * np.sqrt(np.finfo(b.dtype).eps))
    # Per slot: pair index, offsets into b and a, and iteration count.
    pair, b_at, a_at, count = np.zeros((4, NUM_SLOTS), np.int64)
    # Active slots come first. A dummy slot pads the last chunk.
    slots = np.full(NUM_SLOTS + ROW_CHUNK_SIZE, NUM_SLOTS)
    active = next_pair = min(NUM_SLOTS, num_pairs)
    for i in range(active):
        slots[i] = pair[i] = i
    while active:
        for k in range(active):
            i = slots[k]
            if count[i] == 0:
                b_at[i] = b_rows[pair[i]] * width
                a_at[i] = pair[i] // num_teachers * width
                init_scalings(a, a_at[i], b, b_at[i], scalar(mean_entry), u, s, i * width, width)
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
            step = count[i]
            error = error_now[i]
            k += 1
            if step < iterations and error > tolerance:
                if error > last_error[i] and step > 1:
                    # Lower the cap permanently, since raising it again can cause cycles.
                    cap[i] *= scalar(RELAXATION_DECAY)
                relaxation[i] = _next_relaxation(
                    relaxation[i], cap[i], error, last_error[i], step, cutoff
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
                scalar(epsilon),
                num_classes,
                width,
                f,
                pair[i] * width,
                g,
                pair[i] * width if g.size > width else 0,
            )
            steps[pair[i]] = step
            errors[pair[i]] = error
            relaxation[i] = 0
            cap[i] = MAX_RELAXATION
            count[i] = 0
            if next_pair < num_pairs:
                pair[i] = next_pair
                next_pair += 1
            else:  # move the last active slot into this position
                k -= 1
                active -= 1
                slots[k] = slots[active]
                slots[active] = NUM_SLOTS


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
    """Return the weighted Sinkhorn loss and number of converged solves; add to ``gradient``.

    Teachers are summed in a fixed order, so a sample's result does not depend on the batch.
    """
    batch_size, num_classes = a.shape
    num_teachers = weights.shape[1]
    width = padding.size
    num_pairs = batch_size * num_teachers
    target_rows = np.empty(num_pairs, np.int64)
    for i in range(batch_size):
        for k in range(num_teachers):
            target_rows[i * num_teachers + k] = indices[i] * num_teachers + k
    f = np.empty(num_pairs * width, a.dtype)
    g = np.empty(width, a.dtype)
    values, errors = np.empty((2, num_pairs), a.dtype)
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
        num_classes,
        num_teachers,
        iterations,
        tolerance,
        f,
        g,
        values,
        np.empty(num_pairs, np.int64),
        errors,
    )
    total = 0.0
    converged = 0
    for i in range(batch_size):
        for k in range(num_teachers):
            pair = i * num_teachers + k
            weight = weights[indices[i], k]
            converged += errors[pair] <= tolerance
            total += weight * values[pair]
            for j in range(num_classes):
                gradient[i, j] += weight * f[pair * width + j]
    return total, converged
