"""Sinkhorn in float64 at any regularization, compiled: scalings around potentials (Schmitzer 2019).

Where exp(−C/ε) leaves the range of a float, each pair has a kernel of its own around the potentials
that it has reached::

    for ε from the largest cost down, halved each time:
        E = exp((f + g − C)/ε),  x = 1
        a few times, at the last ε until the L1 error of a marginal is at most the tolerance:
            y = 1 / Eᵀ(a x),  x = 1 / E(b y)
            a scaling that has become large is taken into f and g, and E made anew
        f += ε log x,  g += ε log y

E stays in the processor's cache, and a step is two small products instead of K² logarithms.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array, Int64Array, check_shape
from fedkd._utils.jit import jit_compile
from fedkd.transport.log_domain import STEPS_PER_EPSILON, epsilon_schedule

MAX_SCALING = 1e30  # a scaling beyond this is taken into the potentials
MIN_EXPONENT, MAX_EXPONENT = -690.0, 690.0  # exponents of a float64, with some room
HALVINGS = 4096.0  # exp(z) = exp(z/4096)^4096, twelve squarings


def solve_stabilized(
    a: Tensor, b: Tensor, cost: Tensor, epsilon: float, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return what :func:`~fedkd.transport.log_domain.solve_log_domain` returns, of the same."""
    check_shape("cost", cost.shape, (len(cost), len(cost)))
    check_shape("a", a.shape, (len(a), len(cost)))
    check_shape("b", b.shape, (len(a), len(cost)))
    x, y = (rows.double().contiguous().numpy() for rows in (a, b))
    f, g = np.empty((2, *x.shape))
    steps, errors = np.empty(len(x), np.int64), np.empty(len(x))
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
    """Solve one pair after the other.

    ==========  ================================================  =======
    a, b        marginals, (pairs, labels)
    cost        symmetric or not, (labels, labels)
    levels      the epsilons, the last of which is that asked for
    iterations  most steps at the last
    tolerance   L1 error of the first marginal at which a pair stops
    f, g        written: potentials, (pairs, labels)
    steps       written: all steps, (pairs,)
    errors      written: the error, (pairs,)
    ==========  ================================================  =======
    """
    labels = len(cost)
    kernel, transposed = np.empty((labels, labels)), np.empty((labels, labels))
    x, y, sums = np.empty(labels), np.empty(labels), np.empty(labels)
    for pair in range(len(a)):
        p, q, u, v = a[pair], b[pair], f[pair], g[pair]
        v[:] = 0.0
        _fit(q, v, cost, levels[0], u)
        steps[pair], error = 0, math.inf
        for level in range(len(levels)):
            epsilon, is_last = levels[level], level == len(levels) - 1
            x[:] = 1.0
            _fill(u, v, cost, epsilon, kernel, transposed)
            for _ in range(iterations if is_last else STEPS_PER_EPSILON):
                steps[pair] += 1
                _multiply(kernel, p, x, sums)
                for i in range(labels):
                    y[i] = 1.0 / sums[i]
                _multiply(transposed, q, y, sums)
                error, largest = 0.0, 1.0
                for i in range(labels):
                    error += p[i] * abs(x[i] * sums[i] - 1.0)
                    largest = max(largest, sums[i], 1.0 / sums[i], y[i], 1.0 / y[i])
                if largest < MAX_SCALING:
                    for i in range(labels):
                        x[i] = 1.0 / sums[i]
                else:  # also where a sum is 0, or no number
                    error = _restart(p, q, x, u, v, cost, epsilon)
                    _fill(u, v, cost, epsilon, kernel, transposed)
                    x[:], y[:] = 1.0, 1.0
                if is_last and error <= tolerance:
                    break
            for i in range(labels):
                u[i] += epsilon * math.log(x[i])
                v[i] += epsilon * math.log(y[i])
        _fit(p, u, cost.T, levels[-1], v)
        errors[pair] = error


@jit_compile
def _fill(
    u: Float64Array,
    v: Float64Array,
    cost: Float64Array,
    epsilon: float,
    kernel: Float64Array,
    transposed: Float64Array,
) -> None:
    """Write exp((u_i + v_j − C_ij)/ε), and the same transposed."""
    labels = len(cost)
    for i in range(labels):
        for j in range(labels):
            z = (
                min(max((u[i] + v[j] - cost[i, j]) / epsilon, MIN_EXPONENT), MAX_EXPONENT)
                / HALVINGS
            )
            power = 1 + z * (1 + z / 2 * (1 + z / 3 * (1 + z / 4 * (1 + z / 5 * (1 + z / 6)))))
            for _ in range(12):
                power *= power
            kernel[i, j] = power
    for i in range(labels):
        for j in range(labels):
            transposed[j, i] = kernel[i, j]


@jit_compile
def _multiply(
    matrix: Float64Array, marginal: Float64Array, scaling: Float64Array, sums: Float64Array
) -> None:
    """Write Σ_i M_ij m_i s_i for each j."""
    sums[:] = 0.0
    for i in range(len(matrix)):
        weight = marginal[i] * scaling[i]
        for j in range(len(matrix)):
            sums[j] += weight * matrix[i, j]


@jit_compile
def _restart(
    p: Float64Array,
    q: Float64Array,
    x: Float64Array,
    u: Float64Array,
    v: Float64Array,
    cost: Float64Array,
    epsilon: float,
) -> float:
    """Take x into u, make one whole step on the potentials, and return the error before it."""
    before = u + epsilon * np.log(x)
    _fit(p, before, cost.T, epsilon, v)
    _fit(q, v, cost, epsilon, u)
    error = 0.0
    for i in range(len(u)):
        error += p[i] * abs(math.exp(min((before[i] - u[i]) / epsilon, 50.0)) - 1.0)
    return error


@jit_compile
def _fit(
    marginal: Float64Array,
    potential: Float64Array,
    cost: Float64Array,
    epsilon: float,
    other: Float64Array,
) -> None:
    """Write −ε log Σ_j m_j exp((g_j − C_ij)/ε) for each i."""
    labels = len(cost)
    for i in range(labels):
        highest = -math.inf
        for j in range(labels):
            if marginal[j] > 0:
                highest = max(highest, (potential[j] - cost[i, j]) / epsilon)
        total = 0.0
        for j in range(labels):
            if marginal[j] > 0:
                total += marginal[j] * math.exp((potential[j] - cost[i, j]) / epsilon - highest)
        other[i] = -epsilon * (highest + math.log(total))
