"""Wasserstein barycenters of label distributions on their common support."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from fedkd.errors import ScenarioError, expected
from fedkd.transport.kernel import RANGE_FLOAT64

CHECK_EVERY = 5
UNACCELERATED_STEPS = 4  # before over-relaxation, which is safe only near the solution
FLOAT32_TOLERANCE = 1e-5  # what float32 can settle to
RANGE_FLOAT32 = 40.0  # less than for one pair: many teachers' scalings meet in a product
SELF_SCALING_STEPS = 30
MIN_MASS = 1e-30
GROWTH = 1e-2  # of a scaling over five steps, at which its row has not converged
MAX_CONDITION_NUMBER = 1e5  # of a kernel whose inverse float32 can apply


def barycenter(
    probs: Tensor,
    weights: Tensor,
    cost: Tensor,
    epsilon: float,
    *,
    iterations: int = 1000,
    tolerance: float = 1e-6,
) -> tuple[Tensor, int]:
    """Return argmin_q Σ_k w_k S(q, p_k) of every row and how many rows had not converged.

    S(a, b) = OT(a, b) − ½ OT(a, a) − ½ OT(b, b) is the Sinkhorn divergence, so one teacher is its
    own barycenter: the debiased barycenter of Janati, Cuturi and Gramfort (ICML 2020). As ε falls
    it becomes the barycenter without regularization, as ε grows the mixture Σ_k w_k p_k.

    Args:
        probs: p, (rows, teachers, labels); rows are made to sum to one.
        weights: w, (rows, teachers); rows are made to sum to one.
        cost: ground cost, (labels, labels), symmetric.
        epsilon: regularization, in the unit of the cost.
        iterations: most steps.
        tolerance: L1 change of q over five steps at which a row has converged.

    Returns:
        The barycenters, (rows, labels) float64, and a count.

    Raises:
        ScenarioError: exp(−C/ε) leaves float64's range.
    """
    cost = cost.double().to(probs.device)
    if not 0 < float(cost.max()) / RANGE_FLOAT64 <= epsilon and len(cost) > 1:
        raise ScenarioError(
            expected(
                "epsilon",
                epsilon,
                f"be at least 1/{RANGE_FLOAT64:.0f} of the largest cost for a barycenter",
                f"{float(cost.max()) / RANGE_FLOAT64:.2g} or more",
            )
        )
    p, w = probs.double().clamp(min=MIN_MASS), weights.double()[:, :, None]
    p, w = p / p.sum(dim=2, keepdim=True), w / w.sum(dim=1, keepdim=True)
    kernel = torch.exp(-cost / epsilon)
    usable = bool(torch.linalg.cond(kernel) <= MAX_CONDITION_NUMBER)
    inverse = torch.linalg.inv(kernel) if usable else torch.zeros_like(kernel)
    start = Scalings(_scale_to_itself((w * p).sum(dim=1), kernel), torch.ones_like(p))
    if float(cost.max()) <= RANGE_FLOAT32 * epsilon and tolerance < FLOAT32_TOLERANCE:
        # Float32 goes most of the way, float64 the rest.
        _, coarse, _ = _iterate(
            p.float(),
            w.float(),
            kernel.float(),
            inverse.float(),
            start.to(torch.float32),
            iterations=iterations,
            tolerance=FLOAT32_TOLERANCE,
        )
        start = coarse.to(torch.float64).where_finite(start)
    q, _, unconverged = _iterate(
        p, w, kernel, inverse, start, iterations=iterations, tolerance=tolerance
    )
    return q / q.sum(dim=1, keepdim=True), unconverged


@dataclass(frozen=True)
class Scalings:
    """Where the iteration stands.

    Attributes:
        self_scaling: d, scales the plan of q to itself, (rows, labels).
        ratios: r_k = v_k / d, where v_k scales the plan of teacher k on the side of q; always
            Π_k r_k^{w_k} = 1; (rows, teachers, labels).
    """

    self_scaling: Tensor
    ratios: Tensor

    def to(self, dtype: torch.dtype) -> Scalings:
        """Return them in another precision."""
        return Scalings(self.self_scaling.to(dtype), self.ratios.to(dtype))

    def where_finite(self, other: Scalings) -> Scalings:
        """Return these rows, and those of ``other`` where they left their range."""
        finite = (self.self_scaling.isfinite() & self.ratios.isfinite().all(dim=1)).all(dim=1)
        return Scalings(
            torch.where(finite[:, None], self.self_scaling, other.self_scaling),
            torch.where(finite[:, None, None], self.ratios, other.ratios),
        )


def _iterate(
    p: Tensor,
    w: Tensor,
    kernel: Tensor,
    inverse: Tensor,
    start: Scalings,
    *,
    iterations: int,
    tolerance: float,
) -> tuple[Tensor, Scalings, int]:
    """Return q (rows, labels), its scalings, and the number of rows still moving.

    With G the kernel, u_k = p_k / G v_k and g = Π_k (G u_k)^{w_k}, the solution has G d = g,
    v_k = d g / G u_k and q = d g. One step takes each in turn:

    - what sets teachers apart, u_k / Π_k u_k^{w_k} and r_k, to the power 3/2, for less than half
      the steps;
    - d to √(d · G⁻¹g). Where that is not positive, as q has next to no mass on some label, or G can
      hardly be inverted, d √(g / G d) stands in (algorithm 1 of the paper): it stays positive, but
      may need hundreds of steps.
    """
    result, final = (
        torch.empty_like(p[:, 0]),
        Scalings(start.self_scaling.clone(), start.ratios.clone()),
    )
    rows = torch.arange(len(p), device=p.device)
    last_q, last_r = torch.full_like(result, 2.0), start.ratios
    d, r, u = start.self_scaling, start.ratios, p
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
        positive = (solved > MIN_MASS).all(dim=1, keepdim=True)
        d = torch.where(positive, d * solved, d * d * g / (d @ kernel)).sqrt()
        if step % CHECK_EVERY and step != iterations:
            continue
        # For a small ε, q can rest for dozens of steps while a scaling grows until it matters.
        grows = ((r / last_r).log().abs() > GROWTH).any(dim=(1, 2))
        moving = ((q - last_q).abs().sum(dim=1) > tolerance) | grows
        result[rows], final.self_scaling[rows], final.ratios[rows], last_q, last_r = q, d, r, q, r
        if step == iterations or not bool(moving.any()):
            rows = rows[moving]
            break
        if not bool(moving.all()):
            last_q, last_r = q[moving], r[moving]
            rows, p, w = rows[moving], p[moving], w[moving]
            d, r, u = d[moving], r[moving], u[moving]
    return result, final, len(rows)


def _scale_to_itself(q: Tensor, kernel: Tensor) -> Tensor:
    """Return d with d · G d = q, both (rows, labels): half of what is missing at each step."""
    d = q.sqrt()
    for _ in range(SELF_SCALING_STEPS):
        d = (d * q / (d @ kernel)).sqrt()
    return d


def _geometric_mean(values: Tensor, weights: Tensor) -> Tensor:
    """Return Π_k values_k^{w_k} over the teachers, (rows, labels)."""
    return (weights * values.log()).sum(dim=1).exp()
