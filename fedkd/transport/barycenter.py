"""Fixed-support Wasserstein barycenters of class distributions."""

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array, FloatArray, median_by_weight
from fedkd.errors import ScenarioError
from fedkd.transport.exact import exact_barycenter
from fedkd.transport.kernel import RANGE_FLOAT64
from fedkd.transport.solver_choice import l1_embedding, line_positions

LEVEL_BITS = 20  # the precision of a quantile's level, below which weights tie
CHECK_EVERY = 5
UNACCELERATED_STEPS = 4  # before over-relaxation, which is safe only near the solution
FLOAT32_TOLERANCE = 1e-5  # smallest tolerance attainable in float32
RANGE_FLOAT32 = 40.0  # lower than for Sinkhorn, because many teachers' scalings are multiplied
SELF_SCALING_STEPS = 30
MIN_MASS = 1e-30
MIN_SCALING = 1e-9  # a class whose scaling underflows to 0 could never regain mass
SCALING_TOLERANCE = 1e-2  # largest change of a log-scaling between checks at convergence
MAX_CONDITION_NUMBER = 1e5  # above this, the inverse kernel is too inaccurate in float32


def barycenter(
    probs: Tensor,
    weights: Tensor,
    cost: Tensor,
    epsilon: float,
    *,
    iterations: int = 1000,
    tolerance: float = 1e-6,
) -> tuple[Tensor, int]:
    """Compute the debiased Sinkhorn barycenter argmin_q Σ_k w_k S(q, p_k) of each sample.

    S(a, b) = OT(a, b) − ½ OT(a, a) − ½ OT(b, b) is the Sinkhorn divergence (Janati, Cuturi and
    Gramfort, ICML 2020). The result tends to the unregularized barycenter as ε → 0 and to the
    weighted mean as ε → ∞.

    Args:
        probs: Distributions p (renormalized), shape (num_samples, num_teachers, num_classes).
        weights: Teacher weights w (renormalized), shape (num_samples, num_teachers).
        cost: Symmetric ground cost, shape (num_classes, num_classes).
        epsilon: Entropic regularization ε, in units of the cost. 0 solves exactly with POT.
        iterations: Maximum number of iterations.
        tolerance: Convergence threshold on the L1 change of q over five iterations.

    Returns:
        Float64 barycenters, shape (num_samples, num_classes), and the number that did not converge.

    Raises:
        ScenarioError: If ε is too small to compute with exp(−C/ε) in float64.
    """
    cost = cost.double().to(probs.device)
    if epsilon == 0:
        return exact_barycenter(probs, weights, cost), 0
    if not 0 < float(cost.max()) / RANGE_FLOAT64 <= epsilon and len(cost) > 1:
        raise ScenarioError(
            f"$key must be at least 1/{RANGE_FLOAT64:.0f} of the largest cost for a barycenter.",
            key="epsilon",
            value=epsilon,
        )
    p = probs.double().clamp(min=MIN_MASS)
    w = weights.double()[:, :, None]
    p = p / p.sum(dim=2, keepdim=True)
    w = w / w.sum(dim=1, keepdim=True)
    kernel = torch.exp(-cost / epsilon)
    invertible = bool(torch.linalg.cond(kernel) <= MAX_CONDITION_NUMBER)
    inverse = torch.linalg.inv(kernel) if invertible else torch.zeros_like(kernel)
    d = _symmetric_scaling((w * p).sum(dim=1), kernel)
    r = torch.ones_like(p)
    if float(cost.max()) <= RANGE_FLOAT32 * epsilon and tolerance < FLOAT32_TOLERANCE:
        # Get close in float32, which is faster, and then refine in float64.
        problem = [tensor.float() for tensor in (p, w, kernel, inverse)]
        _, d32, r32, _ = _iterate(problem, d.float(), r.float(), iterations, FLOAT32_TOLERANCE)
        finite = (d32.isfinite() & r32.isfinite().all(dim=1)).all(dim=1)
        d[finite] = d32[finite].double()
        r[finite] = r32[finite].double()
    q, _, _, unconverged = _iterate([p, w, kernel, inverse], d, r, iterations, tolerance)
    return q / q.sum(dim=1, keepdim=True), unconverged


def barycenter_on_line(
    probs: FloatArray, weights: FloatArray, positions: FloatArray
) -> Float64Array:
    """Return the exact Wasserstein-1 barycenter of ordered classes: the median of their CDFs.

    The distance is the area between two CDFs (Peyré and Cuturi, 2019, section 2.6), whose weighted
    sum the median minimizes at every point.

    Args:
        probs: Distributions, shape (num_samples, num_teachers, num_classes).
        weights: Teacher weights, shape (num_samples, num_teachers).
        positions: Where each class is on the line, shape (num_classes,).

    Returns:
        Barycenters of shape (num_samples, num_classes).

    Example:
        >>> barycenter_on_line(np.eye(3)[None], np.ones((1, 3)), np.arange(3.0))
        array([[0., 1., 0.]])
    """
    order = np.argsort(positions)
    cumulative = probs[..., order].cumsum(axis=2, dtype=np.float64)
    median = median_by_weight(weights[:, None], cumulative.swapaxes(1, 2))
    return np.asarray(np.diff(median, axis=1, prepend=0).clip(min=0)[:, np.argsort(order)])


def barycenter_of_unordered(probs: FloatArray, weights: FloatArray) -> Float64Array:
    """Return an exact barycenter for a uniform cost, under which transport is total variation.

    Raising a class's probability costs more the more weight lies below it. All classes therefore
    get the same quantile of the teachers, at the level where these add up to 1.

    Args:
        probs: Distributions, shape (num_samples, num_teachers, num_classes).
        weights: Teacher weights that sum to 1, shape (num_samples, num_teachers).

    Returns:
        Barycenters of shape (num_samples, num_classes). Classes that tie share the mass.

    Example:
        >>> barycenter_of_unordered(np.eye(3)[None], np.array([[0.4, 0.2, 0.4]]))
        array([[0.5, 0. , 0.5]])
    """
    order = probs.argsort(axis=1)
    values = np.take_along_axis(probs, order, axis=1).astype(np.float64)
    gaps = np.diff(values, axis=1)
    below = np.take_along_axis(weights[..., None], order, axis=1).cumsum(axis=1, dtype=np.float64)
    levels = np.rint(below[:, :-1] * (2**LEVEL_BITS - 1))

    def quantiles(level: Float64Array) -> Float64Array:
        return np.asarray(values[:, 0] + (gaps * (levels < level[:, None, None])).sum(axis=1))

    level = np.zeros(len(probs))
    for bit in reversed(range(LEVEL_BITS)):
        level += 2**bit * (quantiles(level + 2**bit).sum(axis=1) <= 1)
    lower = quantiles(level)
    room = quantiles(level + 1) - lower
    fraction = (1 - lower.sum(axis=1)) / room.sum(axis=1).clip(MIN_MASS)
    return np.asarray(lower + fraction.clip(0, 1)[:, None] * room)


def closed_form_barycenter(
    cost: Float64Array,
) -> Callable[[FloatArray, FloatArray], Float64Array] | None:
    """Return the one of those two that fits a cost, shape (num_classes, num_classes), if any."""
    positions = line_positions(cost)
    if positions is not None:
        return partial(barycenter_on_line, positions=positions)
    return None if l1_embedding(cost) is None else barycenter_of_unordered


def _iterate(
    problem: list[Tensor], d: Tensor, r: Tensor, iterations: int, tolerance: float
) -> tuple[Tensor, Tensor, Tensor, int]:
    """Return the barycenters q, the final scalings d and r, and the number of unconverged samples.

    d scales the plan from q to itself, and v_k = r_k d the barycenter side of teacher k's plan.
    With kernel G, u_k = p_k / G v_k and g = Π_k (G u_k)^{w_k}, the fixed point satisfies G d = g,
    v_k = d g / G u_k and q = d g. Two accelerations are used:

    - The updates of u_k / Π_k u_k^{w_k} and r_k are over-relaxed with exponent 3/2.
    - d is updated to √(d · G⁻¹g). If that is not positive or G is ill-conditioned, the slower but
      always positive update d √(g / G d) from algorithm 1 of the paper is used.
    """
    p, w, kernel, inverse = problem
    rounding = inverse.abs() * torch.finfo(p.dtype).eps * len(kernel)
    result = torch.empty_like(p[:, 0])
    final_d = d.clone()
    final_r = r.clone()
    rows = torch.arange(len(p), device=p.device)
    last_q = torch.full_like(result, 2.0)
    last_r = r
    u = p
    for step in range(1, iterations + 1):
        plain_u = p / ((d[:, None] * r) @ kernel)
        if step <= UNACCELERATED_STEPS:
            u = plain_u
        else:
            change = plain_u / u
            u = plain_u * (change / _geometric_mean(change, w)[:, None]).sqrt()
        sums = u @ kernel
        g = _geometric_mean(sums, w)
        plain_r = g[:, None] / sums
        r = plain_r if step <= UNACCELERATED_STEPS else plain_r * (plain_r / r).sqrt()
        q = d * g
        solved = g @ inverse
        # Rounding errors would give mass to empty classes, from where it drains too slowly.
        positive = (solved > (g @ rounding).clamp(MIN_MASS)).all(dim=1, keepdim=True)
        last_d = d
        d = torch.where(positive, d * solved, d * d * g / (d @ kernel)).sqrt().clamp(MIN_SCALING)
        if step % CHECK_EVERY and step != iterations:
            continue
        # For small ε, q can plateau for dozens of iterations while a scaling is still growing.
        grows = ((r / last_r).log().abs() > SCALING_TOLERANCE).any(dim=(1, 2))
        grows |= (d > last_d * (1 + SCALING_TOLERANCE / CHECK_EVERY)).any(dim=1)
        active = ((q - last_q).abs().sum(dim=1) > tolerance) | grows
        result[rows] = q
        final_d[rows] = d
        final_r[rows] = r
        last_q = q
        last_r = r
        if step == iterations or not bool(active.any()):
            rows = rows[active]
            break
        if not bool(active.all()):
            last_q = q[active]
            last_r = r[active]
            rows = rows[active]
            p = p[active]
            w = w[active]
            d = d[active]
            r = r[active]
            u = u[active]
    return result, final_d, final_r, len(rows)


def _symmetric_scaling(q: Tensor, kernel: Tensor) -> Tensor:
    """Solve d · G d = q for d by symmetric Sinkhorn iterations."""
    d = q.sqrt()
    for _ in range(SELF_SCALING_STEPS):
        d = (d * q / (d @ kernel)).sqrt()
    return d


def _geometric_mean(values: Tensor, weights: Tensor) -> Tensor:
    return (weights * values.log()).sum(dim=1).exp()
