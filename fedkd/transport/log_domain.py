"""Sinkhorn in the log domain and float64: safe at any regularization, and slow.

On the CPU :mod:`fedkd.transport._kernels.stabilized` does the same in a thirtieth of the time.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

MAX_CHUNK_ELEMENTS = 2**22
STEPS_PER_EPSILON = 2


def solve_log_domain(
    a: Tensor, b: Tensor, cost: Tensor, epsilon: float, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return dual potentials by ε-scaling (Schmitzer, SIAM J. Sci. Comput. 41(3), 2019).

    ε is halved from the largest cost down to ``epsilon``, with two steps at each.

    Args:
        a: first marginals, (pairs, labels).
        b: second marginals, (pairs, labels).
        cost: ground cost, (labels, labels).
        epsilon: regularization, in the unit of the cost.
        iterations: most steps at ``epsilon`` itself.
        tolerance: L1 error of the first marginal at which a pair stops.

    Returns:
        f and g, (pairs, labels) float64; all steps taken, (pairs,) int64; the L1 error of the first
        marginal, (pairs,) float64.
    """
    a, b, cost = a.double(), b.double(), cost.double()
    rows = max(1, MAX_CHUNK_ELEMENTS // max(1, cost.numel()))
    parts = [
        _solve(x, y, cost, epsilon, iterations=iterations, tolerance=tolerance)
        for x, y in zip(torch.split(a, rows), torch.split(b, rows), strict=True)
    ]
    f, g, steps, error = (torch.cat(part) for part in zip(*parts, strict=True))
    return f, g, steps, error


def softmin(scores: Tensor, cost: Tensor, epsilon: float) -> Tensor:
    """Return −ε log Σ_j exp(scores_j − C_ij/ε), (pairs, labels): half a Sinkhorn step.

    With scores = log b + g/ε it is the f that fits g (Peyré and Cuturi 2019, section 4.4).
    """
    return -epsilon * torch.logsumexp(scores[:, None, :] - cost / epsilon, dim=2)


def _solve(
    a: Tensor, b: Tensor, cost: Tensor, epsilon: float, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    log_a, log_b, transposed = a.log(), b.log(), cost.T
    f, g = torch.empty_like(a), torch.zeros_like(b)
    scaling_steps = 0
    for larger in epsilon_schedule(float(cost.max()), epsilon):
        for _ in range(STEPS_PER_EPSILON):
            f = softmin(log_b + g / larger, cost, larger)
            g = softmin(log_a + f / larger, transposed, larger)
            scaling_steps += 1
    f = softmin(log_b + g / epsilon, cost, epsilon)
    steps = torch.full((len(a),), scaling_steps + iterations, device=a.device)
    error = torch.full_like(a[:, 0], math.inf)
    rows = torch.arange(len(a), device=a.device)
    for step in range(1, iterations + 1):
        old = f[rows]
        g[rows] = softmin(log_a[rows] + old / epsilon, transposed, epsilon)
        f[rows] = new = softmin(log_b[rows] + g[rows] / epsilon, cost, epsilon)
        # Clamped because f may fall far in one step where a is 0, and 0 · ∞ is not a number.
        ratio = ((old - new) / epsilon).clamp(max=50.0).exp()
        error[rows] = (a[rows] * ratio.sub(1).abs()).sum(dim=1)
        moving = error[rows] > tolerance
        steps[rows[~moving]] = scaling_steps + step
        rows = rows[moving]
        if not len(rows):
            break
    g = softmin(log_a + f / epsilon, transposed, epsilon)
    return f, g, steps, error


def epsilon_schedule(max_cost: float, epsilon: float) -> list[float]:
    """Return the epsilons on the way down from the largest cost, each half of the one before."""
    halvings = max(0, math.ceil(math.log2(max_cost / epsilon))) if max_cost > 0 else 0
    return [max_cost / 2**step for step in range(halvings)]
