"""Sinkhorn with one shared Gibbs kernel in torch: for a GPU, and where nothing can be compiled."""

from __future__ import annotations

import torch
from torch import Tensor

CHECK_EVERY = 2
ROW_CHUNK_SIZE = 4096


def solve_kernel_domain(
    a: Tensor, b: Tensor, kernel: Tensor, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the sums G v and Gᵀ u of the scalings u and v that solve each pair.

    The algorithm is that of :mod:`fedkd.transport._kernels.sinkhorn`, without over-relaxation.

    Args:
        a: first marginals, (pairs, labels).
        b: second marginals, (pairs, labels), on the device of ``a``.
        kernel: G, (labels, labels).
        iterations: most steps of a pair.
        tolerance: L1 error of both marginals at which a pair stops.

    Returns:
        G v = exp(−f/ε) and Gᵀ u = exp(−g/ε), (pairs, labels); steps, (pairs,) int64; L1 error,
        (pairs,).
    """
    kernel = kernel.to(a.device)
    parts = [
        _scale(x, y, kernel, iterations=iterations, tolerance=tolerance)
        for x, y in zip(torch.split(a, ROW_CHUNK_SIZE), torch.split(b, ROW_CHUNK_SIZE), strict=True)
    ]
    row_sums, column_sums, steps, error = (
        parts[0] if len(parts) == 1 else map(torch.cat, zip(*parts, strict=True))
    )
    return row_sums, column_sums, steps, error


def _scale(
    a: Tensor, b: Tensor, kernel: Tensor, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Solve for both scalings of a label in each half-step; pairs leave as they converge."""
    diagonal = kernel.diagonal()
    rest = kernel - torch.diag(diagonal)
    transposed = rest.T
    sums = a.new_empty(2, *a.shape)
    errors, steps = a.new_empty(len(a)), torch.empty(len(a), dtype=torch.int64, device=a.device)
    rows = torch.arange(len(a), device=a.device)
    u, s = a, b @ transposed
    for step in range(1, iterations + 1):
        q = u @ rest
        v = _eliminated(b, a, q, s, diagonal)
        error = (v * (q + diagonal * u) - b).abs().sum(dim=1)
        s = v @ transposed
        row_sums = s + diagonal * v
        error += (u * row_sums - a).abs().sum(dim=1)
        u = _eliminated(a, b, s, q, diagonal)
        if step % CHECK_EVERY and step != iterations:
            continue
        # Written so that a row which is no longer a number leaves too.
        moving = (
            error > tolerance if step != iterations else torch.zeros_like(error, dtype=torch.bool)
        )
        stay, leave = moving.nonzero().squeeze(1), (~moving).nonzero().squeeze(1)
        if len(leave):
            done = rows[leave]
            sums[0, done] = row_sums[leave]
            sums[1, done] = torch.where(b > 0, b / v, q + diagonal * u)[leave]
            errors[done], steps[done] = error[leave], step
            rows, a, b, u, s = rows[stay], a[stay], b[stay], u[stay], s[stay]
        if not len(stay):
            break
    return sums[0], sums[1], steps, errors


def _eliminated(
    marginal: Tensor, other_marginal: Tensor, s: Tensor, r: Tensor, diagonal: Tensor
) -> Tensor:
    """Return x where x (s + d y) = marginal and y (r + d x) = other marginal, label by label."""
    least = torch.finfo(s.dtype).tiny ** 0.5
    s, r = s.clamp(min=least), r.clamp(min=least)
    product = s * r / diagonal
    lean = marginal - other_marginal - product
    high = (lean * lean + 4 * marginal * product).sqrt() + lean.abs()
    # Of the root's two forms the one without cancellation.
    return torch.where(
        lean > 0, high / (2 * s), 2 * marginal * r / (diagonal * high).clamp(min=least**2)
    )
