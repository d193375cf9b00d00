"""Kernel-domain Sinkhorn in PyTorch, as a reference for the compiled solver."""

import torch
from torch import Tensor

CHECK_EVERY = 2
ROW_CHUNK_SIZE = 4096


def solve_kernel_domain(
    a: Tensor, b: Tensor, kernel: Tensor, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Solve a batch of transport problems by Sinkhorn matrix scaling, without over-relaxation.

    The arguments are as in :func:`~fedkd.transport.sinkhorn.solve`, with the kernel matrix G.

    Returns:
        G v = exp(−f/ε) and Gᵀ u = exp(−g/ε), shape (num_pairs, num_classes), then the iteration
        counts and L1 marginal errors, shape (num_pairs,).
    """
    kernel = kernel.to(a.device)
    parts = [
        _solve_chunk(x, y, kernel, iterations=iterations, tolerance=tolerance)
        for x, y in zip(torch.split(a, ROW_CHUNK_SIZE), torch.split(b, ROW_CHUNK_SIZE), strict=True)
    ]
    row_sums, column_sums, steps, error = (
        parts[0] if len(parts) == 1 else map(torch.cat, zip(*parts, strict=True))
    )
    return row_sums, column_sums, steps, error


def _solve_chunk(
    a: Tensor, b: Tensor, kernel: Tensor, *, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Run Sinkhorn on a chunk of transport problems, dropping each one as it converges."""
    diagonal = kernel.diagonal()
    off_diagonal = kernel - torch.diag(diagonal)
    transposed = off_diagonal.T
    sums = a.new_empty(2, *a.shape)
    errors, steps = a.new_empty(len(a)), torch.empty(len(a), dtype=torch.int64, device=a.device)
    rows = torch.arange(len(a), device=a.device)
    u, s = a, b @ transposed
    for step in range(1, iterations + 1):
        q = u @ off_diagonal
        v = _solve_quadratic(b, a, q, s, diagonal)
        error = (v * (q + diagonal * u) - b).abs().sum(dim=1)
        s = v @ transposed
        row_sums = s + diagonal * v
        error += (u * row_sums - a).abs().sum(dim=1)
        u = _solve_quadratic(a, b, s, q, diagonal)
        if step % CHECK_EVERY and step != iterations:
            continue
        active = (error > tolerance) & (step != iterations)  # a NaN error also stops the pair
        keep, stop = active.nonzero().squeeze(1), (~active).nonzero().squeeze(1)
        if len(stop):
            done = rows[stop]
            sums[0, done] = row_sums[stop]
            sums[1, done] = torch.where(b > 0, b / v, q + diagonal * u)[stop]
            errors[done], steps[done] = error[stop], step
            rows, a, b, u, s = rows[keep], a[keep], b[keep], u[keep], s[keep]
        if not len(keep):
            break
    return sums[0], sums[1], steps, errors


def _solve_quadratic(
    marginal: Tensor, other_marginal: Tensor, s: Tensor, r: Tensor, diagonal: Tensor
) -> Tensor:
    """Solve x (s + d y) = marginal, y (r + d x) = other_marginal for the Sinkhorn scaling x."""
    tiny = torch.finfo(s.dtype).tiny ** 0.5
    s, r = s.clamp(min=tiny), r.clamp(min=tiny)
    product = s * r / diagonal
    linear = marginal - other_marginal - product
    q = (linear * linear + 4 * marginal * product).sqrt() + linear.abs()
    # Use the form of the quadratic formula that avoids cancellation.
    return torch.where(
        linear > 0, q / (2 * s), 2 * marginal * r / (diagonal * q).clamp(min=tiny**2)
    )
