"""JIT-compiled stabilized Sinkhorn in float64, for any regularization (Schmitzer, 2019).

If exp(−C/ε) would underflow, each pair uses a kernel that absorbs its current potentials::

    for ε halving from the largest cost:
        E = exp((f + g − C)/ε),  x = 1
        repeat a few times, or until convergence at the final ε:
            y = 1 / Eᵀ(a x),  x = 1 / E(b y)
            if a scaling is too large, absorb it into f and g and recompute E
        f += ε log x,  g += ε log y

E fits in the CPU cache, and an iteration costs two matrix-vector products and no log-sum-exp.
"""

import math

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array, Int64Array, check_shape
from fedkd._utils.jit import jit_compile

MAX_SCALING = 1e30  # larger scalings are absorbed into the potentials
MIN_EXPONENT, MAX_EXPONENT = -690.0, 690.0  # safe range of exp in float64
EXP_DIVISOR = 4096.0  # exp(z) = exp(z/4096)^4096, twelve squarings
STEPS_PER_EPSILON = 2


def solve_stabilized(
    a: Tensor, b: Tensor, cost: Tensor, epsilon: float, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Solve a batch of transport problems in float64, with ε-scaling for small ε.

    Args:
        a: Source distributions, shape (num_pairs, num_classes).
        b: Target distributions, shape (num_pairs, num_classes).
        cost: Ground cost, shape (num_classes, num_classes).
        epsilon: Entropic regularization, in units of the cost.
        iterations: Maximum number of Sinkhorn iterations.
        tolerance: Convergence threshold on each pair's L1 marginal error.

    Returns:
        The potentials f and g, shape (num_pairs, num_classes), and the iteration counts and L1
        marginal errors, shape (num_pairs,).
    """
    check_shape("cost", cost.shape, (len(cost), len(cost)))
    check_shape("a", a.shape, (len(a), len(cost)))
    check_shape("b", b.shape, (len(a), len(cost)))
    x, y = (rows.double().contiguous().numpy() for rows in (a, b))
    f, g = np.empty((2, *x.shape))
    steps = np.empty(len(x), np.int64)
    errors = np.empty(len(x))
    levels = np.array([*epsilon_schedule(float(cost.max()), epsilon), epsilon])
    matrix = np.ascontiguousarray(cost.double().numpy())
    _solve(x, y, matrix, levels, iterations, tolerance, f, g, steps, errors)
    return tuple(map(torch.from_numpy, (f, g, steps, errors)))  # type: ignore[return-value]  # four tensors


@jit_compile
def _solve(
    a: Float64Array,
    b: Float64Array,
    cost: Float64Array,
    levels: Float64Array,
    iterations: int,
    tolerance: float,
    f: Float64Array,
    g: Float64Array,
    steps: Int64Array,
    errors: Float64Array,
) -> None:
    """Run stabilized Sinkhorn on each pair of marginals, writing to the last four arguments."""
    n = len(cost)
    kernel = np.empty((n, n))
    transposed = np.empty((n, n))
    x = np.empty(n)
    y = np.empty(n)
    sums = np.empty(n)
    for pair in range(len(a)):
        p = a[pair]
        q = b[pair]
        u = f[pair]
        v = g[pair]
        v[:] = 0.0
        _softmin(q, v, cost, levels[0], u)
        steps[pair] = 0
        error = math.inf
        for level in range(len(levels)):
            epsilon = levels[level]
            is_last = level == len(levels) - 1
            x[:] = 1.0
            _fill_kernel(u, v, cost, epsilon, kernel, transposed)
            for _ in range(iterations if is_last else STEPS_PER_EPSILON):
                steps[pair] += 1
                _multiply(kernel, p, x, sums)
                for i in range(n):
                    y[i] = 1.0 / sums[i]
                _multiply(transposed, q, y, sums)
                error = 0.0
                largest = 1.0
                for i in range(n):
                    error += p[i] * abs(x[i] * sums[i] - 1.0)
                    largest = max(largest, sums[i], 1.0 / sums[i], y[i], 1.0 / y[i])
                if largest < MAX_SCALING:
                    for i in range(n):
                        x[i] = 1.0 / sums[i]
                else:  # also reached if a sum is 0 or NaN
                    error = _absorb(p, q, x, u, v, cost, epsilon)
                    _fill_kernel(u, v, cost, epsilon, kernel, transposed)
                    x[:] = 1.0
                    y[:] = 1.0
                if is_last and error <= tolerance:
                    break
            for i in range(n):
                u[i] += epsilon * math.log(x[i])
                v[i] += epsilon * math.log(y[i])
        _softmin(p, u, cost.T, levels[-1], v)
        errors[pair] = error


@jit_compile
def _fill_kernel(
    u: Float64Array,
    v: Float64Array,
    cost: Float64Array,
    epsilon: float,
    kernel: Float64Array,
    transposed: Float64Array,
) -> None:
    """Compute Sinkhorn's stabilized kernel exp((u_i + v_j − C_ij)/ε) and transpose in place."""
    n = len(cost)
    for i in range(n):
        for j in range(n):
            exponent = (u[i] + v[j] - cost[i, j]) / epsilon
            z = min(max(exponent, MIN_EXPONENT), MAX_EXPONENT) / EXP_DIVISOR
            power = 1 + z * (1 + z / 2 * (1 + z / 3 * (1 + z / 4 * (1 + z / 5 * (1 + z / 6)))))
            for _ in range(12):
                power *= power
            kernel[i, j] = power
    for i in range(n):
        for j in range(n):
            transposed[j, i] = kernel[i, j]


@jit_compile
def _multiply(
    matrix: Float64Array, marginal: Float64Array, scaling: Float64Array, sums: Float64Array
) -> None:
    """Write a Sinkhorn update's product ``(marginal * scaling) @ matrix`` to ``sums``."""
    sums[:] = 0.0
    for i in range(len(matrix)):
        weight = marginal[i] * scaling[i]
        for j in range(len(matrix)):
            sums[j] += weight * matrix[i, j]


@jit_compile
def _absorb(
    p: Float64Array,
    q: Float64Array,
    x: Float64Array,
    u: Float64Array,
    v: Float64Array,
    cost: Float64Array,
    epsilon: float,
) -> float:
    """Fold Sinkhorn scaling x into potential u, iterate once and return the old marginal error."""
    previous = u + epsilon * np.log(x)
    _softmin(p, previous, cost.T, epsilon, v)
    _softmin(q, v, cost, epsilon, u)
    error = 0.0
    for i in range(len(u)):
        error += p[i] * abs(math.exp(min((previous[i] - u[i]) / epsilon, 50.0)) - 1.0)
    return error


@jit_compile
def _softmin(
    marginal: Float64Array,
    potential: Float64Array,
    cost: Float64Array,
    epsilon: float,
    out: Float64Array,
) -> None:
    """Write the log-domain Sinkhorn update −ε log Σ_j m_j exp((g_j − C_ij)/ε) to ``out``."""
    n = len(cost)
    for i in range(n):
        highest = -math.inf
        for j in range(n):
            if marginal[j] > 0:
                highest = max(highest, (potential[j] - cost[i, j]) / epsilon)
        total = 0.0
        for j in range(n):
            if marginal[j] > 0:
                total += marginal[j] * math.exp((potential[j] - cost[i, j]) / epsilon - highest)
        out[i] = -epsilon * (highest + math.log(total))


def epsilon_schedule(max_cost: float, epsilon: float) -> list[float]:
    """Return the ε-scaling schedule, halving from ``max_cost`` while it exceeds ``epsilon``."""
    halvings = max(0, math.ceil(math.log2(max_cost / epsilon))) if max_cost > 0 else 0
    return [max_cost / 2**step for step in range(halvings)]
