"""Balanced entropic optimal transport for many pairs of distributions and one ground cost.

Convention (Cuturi 2013; Peyré and Cuturi 2019, chapter 4; Feydy et al. 2019)::

    OT_ε(a, b) = min_{P ∈ U(a, b)} <P, C> + ε KL(P | a bᵀ) = <a, f> + <b, g>

By the envelope theorem, ∂OT_ε/∂a is the dual potential f, so iterations are not unrolled.
"""

import math
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedkd.transport.kernel import GibbsKernel


@dataclass(frozen=True)
class SinkhornOutput:
    """Dual solutions of a batch of optimal transport problems.

    Attributes:
        f: Zero-mean potentials of ``a``, shape (num_pairs, num_classes), finite even at zero mass.
        g: Potentials of ``b``, shape (num_pairs, num_classes).
        value: Transport costs OT_ε = <a, f> + <b, g>, shape (num_pairs,).
        iterations: Iteration counts, shape (num_pairs,).
        marginal_error: L1 violations of the marginal constraints, shape (num_pairs,).
    """

    f: Tensor
    g: Tensor
    value: Tensor
    iterations: Tensor
    marginal_error: Tensor


def solve(
    a: Tensor, b: Tensor, gibbs: GibbsKernel, *, iterations: int = 200, tolerance: float = 1e-3
) -> SinkhornOutput:
    """Solve a batch of transport problems on the CPU, without validating the inputs.

    ``b`` may have n times as many rows as ``a``, which pairs each row of ``a`` with n consecutive
    rows of ``b``. Up to two classes are solved in closed form. Otherwise the kernel domain is tried
    first, and pairs that overflow are solved again in the log domain.

    Args:
        a: Source distributions, float32 or float64, shape (batch_size, num_classes).
        b: Target distributions with the dtype of ``a``, shape (batch_size * n, num_classes).
        gibbs: Ground cost and regularization.
        iterations: Maximum number of Sinkhorn iterations.
        tolerance: Convergence threshold on each pair's L1 marginal error.
    """
    from fedkd.transport._kernels.sinkhorn import solve_compiled  # noqa: PLC0415  # Numba

    repeat = len(b) // max(1, len(a))
    if len(gibbs.cost) <= 2 or not len(b):
        return _solve_closed_form(a.repeat_interleave(repeat, 0), b, gibbs)
    kernel = gibbs.kernel(a.dtype, tolerance)
    if kernel is None:
        return _solve_stable(a.repeat_interleave(repeat, 0), b, gibbs, iterations, tolerance)
    x = a.detach().to(kernel.dtype)
    y = b.to(kernel.dtype)
    parts = solve_compiled(x, y, gibbs, kernel, iterations=iterations, tolerance=tolerance)
    solution = _in_dtype(parts, a.dtype)
    if not math.isfinite(float(solution.value.sum())):
        failed = ~torch.isfinite(solution.value)
        sources = a.repeat_interleave(repeat, 0)
        retry = _solve_stable(sources[failed], b[failed], gibbs, iterations, tolerance)
        for name, part in vars(solution).items():
            part[failed] = getattr(retry, name)
    return solution


def attach_gradient(a: Tensor, value: Tensor | float, gradient: Tensor) -> Tensor:
    """Return ``value`` as a scalar whose gradient in ``a`` is ``gradient`` (first order only).

    Args:
        a: The tensor to differentiate by, shape (batch_size, num_classes).
        value: The loss, a scalar.
        gradient: Its gradient, with the shape of ``a``.
    """
    surrogate = torch.dot(a.reshape(-1), gradient.reshape(-1))
    return surrogate + (value - surrogate.detach())


def weighted_costs(student: Tensor, f: Tensor, value: Tensor, weights: Tensor) -> Tensor:
    """Return each sample's weighted transport cost, with the gradient Σ_k w_k f_k in ``student``.

    Args:
        student: Student probabilities, shape (batch_size, num_classes).
        f: Gradient of each pair, shape (batch_size · num_teachers, num_classes).
        value: Cost of each pair, shape (batch_size · num_teachers,).
        weights: Teacher weights w, shape (batch_size, num_teachers).
    """
    weights = weights.to(f)
    gradient = torch.einsum("bt,btk->bk", weights, f.reshape(*weights.shape, f.shape[1]))
    surrogate = (student * gradient).sum(dim=1)
    return (weights * value.view(weights.shape)).sum(dim=1) + (surrogate - surrogate.detach())


def dual_value(a: Tensor, b: Tensor, f: Tensor, g: Tensor) -> Tensor:
    """Return the optimal transport dual objective <a, f> + <b, g> for each pair of marginals.

    Args:
        a: Source distributions, shape (batch_size, num_classes). Each row is shared by ``num_pairs
            // batch_size`` consecutive pairs.
        b: Target distributions, shape (num_pairs, num_classes).
        f: Potentials of ``a``, shape (num_pairs, num_classes).
        g: Potentials of ``b``, shape (num_pairs, num_classes).

    Returns:
        Values of shape (num_pairs,).
    """
    shared = a[:, None] * f.view(len(a), -1, f.shape[1]) if len(a) else f[:, None]
    return shared.sum(dim=2).view(-1) + (b * g).sum(dim=1)


def _solve_closed_form(a: Tensor, b: Tensor, gibbs: GibbsKernel) -> SinkhornOutput:
    if len(gibbs.cost) == 2 and len(b):
        f, g = (part.to(a) for part in _solve_two_classes(a, b, gibbs.cost, gibbs.epsilon))
    else:
        f = torch.zeros_like(b)
        g = gibbs.cost[:1].to(b).expand_as(b)
    zeros = a.new_zeros(len(b))
    return SinkhornOutput(f, g, dual_value(a, b, f, g), zeros.long(), zeros)


def _solve_two_classes(a: Tensor, b: Tensor, cost: Tensor, epsilon: float) -> tuple[Tensor, Tensor]:
    """Compute the dual potentials of two-class entropic transport in closed form, in float64.

    A plan P with marginals a, b is optimal if P_00 P_11 / (P_01 P_10) = e^{Δ/ε}, assuming
    Δ = C_01 + C_10 − C_00 − C_11 ≥ 0. This is quadratic in one entry of P. To avoid cancellation,
    the root is written D_ij = P_ij/(a_i b_j) = 2 ρ_ij/(B_ij + S), where S² is the discriminant,
    B_ij = ρ'_ij + (ρ_ij − ρ'_ij)(a_i + b_j), r = e^{−Δ/ε}, and (ρ, ρ') is (1, r) on the diagonal
    and (r, 1) off it. Then f_i + g_j = C_ij + ε log D_ij.

    NumPy is about three times faster than PyTorch on these small arrays.
    """
    x, y = (np.ascontiguousarray(rows.cpu().double().numpy().T) for rows in (a, b))
    costs = cost.cpu().double().numpy()
    distance = float(costs[0, 1] + costs[1, 0] - costs[0, 0] - costs[1, 1]) / epsilon
    r = math.exp(-distance)
    difference = y[0] - x[0]
    total = x[0] + y[0]
    bracket = total * (2 - total)
    slope = (1 - r) * difference
    s = np.sqrt(slope * difference + r * (r + (1 - r) * bracket))
    diagonal = r + (1 - r) * (x + y)
    root = np.stack([diagonal[0], r + slope, r - slope, diagonal[1]]).reshape(2, 2, -1)
    mass = x[:, None] * y
    denominator = root + s
    with np.errstate(all="ignore"):  # np.where discards the invalid logarithms
        # If r underflows and a = b, B + S is √(r · bracket), or 2r if the bracket is 0 as well.
        log_limit = np.maximum((np.log(bracket) - distance) / 2, -distance)
        log_density = math.log(2) - np.where(denominator > 0, np.log(denominator), log_limit)
        log_density[0, 1] -= distance
        log_density[1, 0] -= distance
        # Off the diagonal B may be negative, and B + S = 4 r (1 − r) a_i b_j / (S − B) then.
        conjugate = np.log((s - root) / (2 * (1 - r) * mass)) if (root < 0).any() else log_density
    log_density = np.where((root < 0) & (mass > 0), conjugate, log_density)
    sums = costs[:, :, None] + epsilon * log_density
    half = np.where(y[1] > y[0], sums[0, 1] - sums[1, 1], sums[0, 0] - sums[1, 0]) / 2
    f = np.stack([half, -half])
    g = np.where(x[1] > x[0], sums[1] - f[1], sums[0] - f[0])
    return torch.from_numpy(f.T), torch.from_numpy(g.T)


def _solve_stable(
    a: Tensor, b: Tensor, gibbs: GibbsKernel, iterations: int, tolerance: float
) -> SinkhornOutput:
    from fedkd.transport._kernels.stabilized import solve_stabilized  # noqa: PLC0415  # Numba

    f, g, steps, error = solve_stabilized(
        a, b, gibbs.cost, gibbs.epsilon, iterations=iterations, tolerance=tolerance
    )
    mean = f.mean(dim=1, keepdim=True)
    f = f - mean
    g = g + mean
    return _in_dtype((f, g, dual_value(a.to(f.dtype), b.to(f.dtype), f, g), steps, error), a.dtype)


def _in_dtype(parts: tuple[Tensor, ...], dtype: torch.dtype) -> SinkhornOutput:
    f, g, value, steps, error = parts
    return SinkhornOutput(f.to(dtype), g.to(dtype), value.to(dtype), steps, error.to(dtype))
