"""Balanced entropic optimal transport for many pairs of distributions and one ground cost.

Convention (Cuturi 2013; Peyré and Cuturi 2019, chapter 4; Feydy et al. 2019)::

    OT_ε(a, b) = min_{P ∈ U(a, b)} <P, C> + ε KL(P | a bᵀ) = <a, f> + <b, g>

so that by the envelope theorem ∂OT_ε/∂a = f, the dual potential, and nothing is unrolled.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedkd.errors import expected
from fedkd.transport.kernel import GibbsKernel
from fedkd.transport.kernel_domain import solve_kernel_domain
from fedkd.transport.log_domain import solve_log_domain

try:
    from fedkd.transport._kernels.sinkhorn import solve_compiled
    from fedkd.transport._kernels.stabilized import solve_stabilized
except ImportError:  # numba has no wheel for this machine
    solve_compiled = solve_stabilized = None  # type: ignore[assignment]  # functions elsewhere

MASS_TOLERANCE = 1e-4


@dataclass(frozen=True)
class SinkhornOutput:
    """The dual solution of many pairs.

    Attributes:
        f: dual potentials of the first marginals, (pairs, labels), of mean 0 over the labels;
            finite even where a marginal is 0.
        g: dual potentials of the second marginals, (pairs, labels).
        value: OT_ε = <a, f> + <b, g>, (pairs,).
        iterations: steps taken, (pairs,) int64.
        marginal_error: L1 distance of the plan's marginals from those asked for, (pairs,).
    """

    f: Tensor
    g: Tensor
    value: Tensor
    iterations: Tensor
    marginal_error: Tensor


def sinkhorn(
    a: Tensor, b: Tensor, gibbs: GibbsKernel, *, iterations: int = 200, tolerance: float = 1e-3
) -> Tensor:
    """Return OT_ε of every pair of rows, (pairs,), differentiable in ``a`` alone.

    Args:
        a: distributions, (pairs, labels), float32 or float64.
        b: distributions, (pairs, labels), in the dtype of ``a``.
        gibbs: ground cost and ε.
        iterations: most steps of a pair.
        tolerance: L1 error of a marginal at which a pair stops.

    Raises:
        ValueError: shapes or dtypes that do not fit, rows that are no distributions, or a ``b``
            that asks for a gradient.
    """
    _check_marginals(a, b, gibbs)
    if b.requires_grad:
        raise ValueError(
            expected("b.requires_grad", True, "be false", "b.detach(), or swapping a and b")
        )
    solution = solve(a.detach(), b, gibbs, iterations=iterations, tolerance=tolerance)
    along = (a * solution.f).sum(dim=1)
    return solution.value + (along - along.detach())


def solve(
    a: Tensor, b: Tensor, gibbs: GibbsKernel, *, iterations: int = 200, tolerance: float = 1e-3
) -> SinkhornOutput:
    """Return the dual solution of many pairs; arguments as of :func:`sinkhorn`, unchecked.

    Row k of ``a`` (rows, labels) serves rows k·n … k·n + n − 1 of ``b`` (rows · n, labels). One or
    two labels have a closed form. Otherwise the kernel domain serves first; pairs that leave its
    range are solved again around their potentials.
    """
    repeat = len(b) // max(1, len(a))
    if len(gibbs.cost) <= 2 or not len(b):
        return _solve_few_labels(_repeated(a, repeat), b, gibbs)
    kernel = gibbs.kernel(a.dtype, tolerance)
    if kernel is None:
        return _solve_in_logs(_repeated(a, repeat), b, gibbs, iterations, tolerance)
    x, y = a.detach().to(kernel.dtype), b.to(kernel.dtype)
    if solve_compiled is not None and x.device.type == "cpu":
        parts = solve_compiled(x, y, gibbs, kernel, iterations=iterations, tolerance=tolerance)
        solution = _in_dtype(parts, a.dtype)
    else:
        row_sums, column_sums, steps, error = solve_kernel_domain(
            _repeated(x, repeat), y, kernel, iterations=iterations, tolerance=tolerance
        )
        f = row_sums.log_().mul_(-gibbs.epsilon)
        g = column_sums.log_().mul_(-gibbs.epsilon)
        solution = _centred(x, y, (f, g, steps, error), a.dtype)
    if not math.isfinite(float(solution.value.sum())):
        lost = ~torch.isfinite(solution.value)
        again = _solve_in_logs(_repeated(a, repeat)[lost], b[lost], gibbs, iterations, tolerance)
        for name, part in vars(solution).items():
            part[lost] = getattr(again, name)
    return solution


def attach_gradient(a: Tensor, value: Tensor | float, gradient: Tensor) -> Tensor:
    """Return the scalar ``value`` with a given gradient in ``a``, (batch, labels) as that is.

    The backward pass keeps the gradient alone and has no second derivative.
    """
    along = torch.dot(a.reshape(-1), gradient.reshape(-1))
    return along + (value - along.detach())


def weighted_total(student: Tensor, f: Tensor, value: Tensor, weights: Tensor) -> Tensor:
    """Return Σ w value with the gradient Σ_k w_k f_k, a scalar.

    Args:
        student: distributions, (batch, labels).
        f: gradient of every pair, (batch · teachers, labels).
        value: of every pair, (batch · teachers,).
        weights: w, (batch, teachers).
    """
    weights = weights.to(f)
    gradient = torch.einsum("bt,btk->bk", weights, f.reshape(*weights.shape, f.shape[1]))
    return attach_gradient(student, (weights * value.view(weights.shape)).sum(), gradient)


def dual_value(a: Tensor, b: Tensor, f: Tensor, g: Tensor) -> Tensor:
    """Return the dual value <a, f> + <b, g> of every pair, (pairs,).

    Args:
        a: first marginals, (rows, labels); row k serves pairs k·n … k·n + n − 1.
        b: second marginals, (pairs, labels), with pairs = rows · n.
        f: dual potentials of the first marginals, (pairs, labels).
        g: dual potentials of the second marginals, (pairs, labels).
    """
    shared = a[:, None] * f.view(len(a), -1, f.shape[1]) if len(a) else f[:, None]
    return shared.sum(dim=2).view(-1) + (b * g).sum(dim=1)


def _repeated(indices: Tensor, times: int) -> Tensor:
    return indices if times == 1 else indices.repeat_interleave(times, dim=0)


def _solve_few_labels(a: Tensor, b: Tensor, gibbs: GibbsKernel) -> SinkhornOutput:
    if len(gibbs.cost) == 2 and len(b):
        f, g = (part.to(a) for part in _solve_two_labels(a, b, gibbs.cost, gibbs.epsilon))
    else:
        f, g = torch.zeros_like(b), gibbs.cost[:1].to(b).expand_as(b)
    zeros = a.new_zeros(len(b))
    return SinkhornOutput(f, g, dual_value(a, b, f, g), zeros.long(), zeros)


def _solve_two_labels(a: Tensor, b: Tensor, cost: Tensor, epsilon: float) -> tuple[Tensor, Tensor]:
    """Return f, g (pairs, 2) float64, exact, for ``cost`` (2, 2) with a diagonal no dearer.

    A plan P with marginals a, b is optimal where P_00 P_11 / (P_01 P_10) = e^{Δ/ε} with
    Δ = C_01 + C_10 − C_00 − C_11 >= 0: a quadratic in one entry of P. Its root is written
    D_ij = P_ij/(a_i b_j) = 2 ρ_ij/(B_ij + S) with ρ = 1 on the diagonal and r = e^{−Δ/ε} off it,
    B_ij = ρ'_ij + (ρ_ij − ρ'_ij)(a_i + b_j), ρ' = r or 1, and one S; no two near numbers are
    subtracted. Then f_i + g_j = C_ij + ε log D_ij for all i, j.

    In numpy, whose small steps take a third of the time of torch's.
    """
    x, y = (np.ascontiguousarray(rows.cpu().double().numpy().T) for rows in (a, b))
    costs = cost.cpu().double().numpy()
    distance = float(costs[0, 1] + costs[1, 0] - costs[0, 0] - costs[1, 1]) / epsilon
    r = math.exp(-distance)
    difference, total = y[0] - x[0], x[0] + y[0]
    bracket, slope = total * (2 - total), (1 - r) * difference
    s = np.sqrt(slope * difference + r * (r + (1 - r) * bracket))
    diagonal = r + (1 - r) * (x + y)
    root = np.stack([diagonal[0], r + slope, r - slope, diagonal[1]]).reshape(2, 2, -1)
    mass, above = x[:, None] * y, root + s
    with np.errstate(all="ignore"):  # of the logarithms those that are no numbers are not taken
        # Where r underflows and a = b, B + S is √(r · bracket), or 2r if the bracket is 0 as well.
        least = np.maximum((np.log(bracket) - distance) / 2, -distance)
        log_density = math.log(2) - np.where(above > 0, np.log(above), least)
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


def _solve_in_logs(
    a: Tensor, b: Tensor, gibbs: GibbsKernel, iterations: int, tolerance: float
) -> SinkhornOutput:
    compiles = solve_stabilized is not None and a.device.type == "cpu"
    solve_pairs = solve_stabilized if compiles else solve_log_domain
    cost = gibbs.cost.to(a.device)
    parts = solve_pairs(a, b, cost, gibbs.epsilon, iterations=iterations, tolerance=tolerance)
    return _centred(a, b, parts, a.dtype)


def _centred(a: Tensor, b: Tensor, parts: tuple[Tensor, ...], dtype: torch.dtype) -> SinkhornOutput:
    """Fix the free constant of (f + c, g − c) so that f has mean 0."""
    f, g, steps, error = parts
    mean = f.mean(dim=1, keepdim=True)
    f, g = f - mean, g + mean
    return _in_dtype((f, g, dual_value(a.to(f.dtype), b.to(f.dtype), f, g), steps, error), dtype)


def _in_dtype(parts: tuple[Tensor, ...], dtype: torch.dtype) -> SinkhornOutput:
    f, g, value, steps, error = parts
    return SinkhornOutput(f.to(dtype), g.to(dtype), value.to(dtype), steps, error.to(dtype))


def _check_marginals(a: Tensor, b: Tensor, gibbs: GibbsKernel) -> None:
    labels = len(gibbs.cost)
    for name, rows in (("a", a), ("b", b)):
        if rows.dim() != 2 or rows.shape[1] != labels or rows.shape != a.shape:
            raise ValueError(
                expected(
                    f"{name}.shape",
                    tuple(rows.shape),
                    f"be (batch, {labels}), the same for a and b",
                    "a row of label probabilities per instance",
                )
            )
        if rows.dtype not in (torch.float32, torch.float64) or rows.dtype != a.dtype:
            raise ValueError(
                expected(
                    f"{name}.dtype",
                    str(rows.dtype),
                    "be float32 or float64, the same for a and b",
                    f"{name}.float()",
                )
            )
        check_distributions(name, rows)


def check_distributions(name: str, probs: Tensor) -> None:
    """Raise :class:`ValueError` unless every last axis of ``probs`` (..., labels) sums to one."""
    fixed = probs.detach()
    off = float((fixed.sum(dim=-1) - 1).abs().max()) if len(probs) else 0.0
    low = float(fixed.min()) if len(probs) else 0.0
    if not (off <= MASS_TOLERANCE and low >= 0):
        raise ValueError(
            expected(
                f"{name}: smallest value and largest |sum - 1|",
                (low, off),
                f"be at least 0 and at most {MASS_TOLERANCE}",
                "a softmax",
            )
        )
