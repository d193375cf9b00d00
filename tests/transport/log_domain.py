"""Log-domain Sinkhorn in float64, as a reference for the compiled stabilized solver."""

import math

import torch
from torch import Tensor

from fedkd.transport._kernels.stabilized import STEPS_PER_EPSILON, epsilon_schedule

MAX_CHUNK_ELEMENTS = 2**22


def softmin(scores: Tensor, cost: Tensor, epsilon: float) -> Tensor:
    """Compute the soft minimum −ε log Σ_j exp(scores_j − C_ij/ε), shape (num_pairs, num_classes).

    With scores = log b + g/ε, this is the update of f (Peyré and Cuturi, 2019, section 4.4).

    Args:
        scores: Log-domain scores, shape (num_pairs, num_classes).
        cost: Ground cost C, shape (num_classes, num_classes).
        epsilon: Entropic regularization ε, in units of the cost.
    """
    return -epsilon * torch.logsumexp(scores[:, None, :] - cost / epsilon, dim=2)


def solve_log_domain(
    a: Tensor, b: Tensor, cost: Tensor, epsilon: float, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Compute dual potentials with ε-scaling (Schmitzer, SIAM J. Sci. Comput. 41(3), 2019).

    ε is halved from the largest cost down to ``epsilon``. The other arguments are as in
    :func:`~fedkd.transport.sinkhorn.solve`, but ``iterations`` only limits the final ε.

    Returns:
        The float64 potentials f and g, shape (num_pairs, num_classes), then the total iteration
        counts and the L1 errors of the first marginal, shape (num_pairs,).
    """
    a, b, cost = a.double(), b.double(), cost.double()
    chunk_size = max(1, MAX_CHUNK_ELEMENTS // max(1, cost.numel()))
    parts = [
        _solve(x, y, cost, epsilon, iterations=iterations, tolerance=tolerance)
        for x, y in zip(torch.split(a, chunk_size), torch.split(b, chunk_size), strict=True)
    ]
    f, g, steps, error = (torch.cat(part) for part in zip(*parts, strict=True))
    return f, g, steps, error


def _solve(
    a: Tensor, b: Tensor, cost: Tensor, epsilon: float, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    log_a, log_b, transposed = a.log(), b.log(), cost.T
    f, g = torch.empty_like(a), torch.zeros_like(b)
    scaling_steps = 0
    for level in epsilon_schedule(float(cost.max()), epsilon):
        for _ in range(STEPS_PER_EPSILON):
            f = softmin(log_b + g / level, cost, level)
            g = softmin(log_a + f / level, transposed, level)
            scaling_steps += 1
    f = softmin(log_b + g / epsilon, cost, epsilon)
    steps = torch.full((len(a),), scaling_steps + iterations, device=a.device)
    error = torch.full_like(a[:, 0], math.inf)
    rows = torch.arange(len(a), device=a.device)
    for step in range(1, iterations + 1):
        old = f[rows]
        g[rows] = softmin(log_a[rows] + old / epsilon, transposed, epsilon)
        f[rows] = new = softmin(log_b[rows] + g[rows] / epsilon, cost, epsilon)
        # f can drop sharply where a is 0, so clamp to avoid 0 · ∞ = NaN.
        ratio = ((old - new) / epsilon).clamp(max=50.0).exp()
        error[rows] = (a[rows] * ratio.sub(1).abs()).sum(dim=1)
        active = error[rows] > tolerance
        steps[rows[~active]] = scaling_steps + step
        rows = rows[active]
        if not len(rows):
            break
    g = softmin(log_a + f / epsilon, transposed, epsilon)
    return f, g, steps, error
