"""Debiased and unbalanced transport between label distributions.

Entropic transport pulls its minimizer away from the target. The Sinkhorn divergence does not, and
is 0 where both are alike (Feydy et al., AISTATS 2019)::

    S(a, b) = OT(a, b) − ½ OT(a, a) − ½ OT(b, b)

Unbalanced transport need not move all mass: what would go farther than about the reach ρ is given
up at the price of ρ KL for either marginal (Séjourné et al., arXiv 1910.12958)::

    OT(a, b) = min_P <P, C> + ε KL(P | a bᵀ) + ρ KL(P1 | a) + ρ KL(Pᵀ1 | b)
             = max_{f,g} <a, ρ − ρ e^{−f/ρ}> + <b, ρ − ρ e^{−g/ρ}> − ε <a bᵀ, e^{(f+g−C)/ε} − 1>

At the optimum e^{−f/ρ} = Σ_j b_j e^{(f+g_j−C_j)/ε}, so the gradient in a is (ρ + ε)(1 − e^{−f/ρ}).
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from fedkd.transport.kernel import GibbsKernel
from fedkd.transport.log_domain import softmin
from fedkd.transport.sinkhorn import solve, weighted_total

Gradients = tuple[Tensor, Tensor, Tensor]  # the value of pairs, and its gradients in both sides
MIN_MASS = 1e-30


@dataclass(frozen=True)
class SinkhornDivergence:
    """Transport that is debiased, unbalanced or both.

    Attributes:
        gibbs: ground cost and ε.
        iterations: most steps of a pair.
        tolerance: how far marginals may be off when a pair stops.
        debias: subtract what either side costs to be transported to itself.
        reach: ρ, in the unit of the cost. None: all mass moves.
    """

    gibbs: GibbsKernel
    iterations: int
    tolerance: float
    debias: bool
    reach: float | None

    def prepare(self, targets: Tensor) -> Tensor:
        """Return the targets with ½ OT(b, b) behind them, or 0."""
        flat = targets.reshape(-1, targets.shape[-1])
        own = self._solve(flat, flat)[0] / 2 if self.debias else flat.new_zeros(len(flat))
        return torch.cat([targets, own.view(*targets.shape[:-1], 1).to(targets.dtype)], dim=-1)

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the sum of w_k S(s, p_k), with the envelope gradient."""
        labels, fixed = student.shape[1], student.detach()
        chosen = prepared[indices].to(student)
        teachers = chosen.shape[1]
        value, gradient, _ = self._solve(fixed, chosen[..., :labels].reshape(-1, labels))
        value = value - chosen[..., labels].reshape(-1)
        if self.debias:
            own, first, second = self._solve(fixed, fixed)
            value = value - own.repeat_interleave(teachers) / 2
            gradient = gradient - (first + second).repeat_interleave(teachers, dim=0) / 2
        return weighted_total(student, gradient, value, weights[indices])

    def _solve(self, a: Tensor, b: Tensor) -> Gradients:
        """Return OT(a, b), (pairs,), and its gradients in a and in b, (pairs, labels).

        Row k of ``a`` (rows, labels) serves rows k·n … k·n + n − 1 of ``b`` (rows · n, labels).
        """
        if self.reach is None:
            solution = solve(a, b, self.gibbs, iterations=self.iterations, tolerance=self.tolerance)
            return solution.value, solution.f, solution.g
        a = a.repeat_interleave(len(b) // max(1, len(a)), dim=0)
        return self._solve_unbalanced(a, b, self.reach)

    def _solve_unbalanced(self, a: Tensor, b: Tensor, reach: float) -> Gradients:
        epsilon, cost = self.gibbs.epsilon, self.gibbs.cost.to(a)
        log_a, log_b = (rows.clamp(min=MIN_MASS).log() for rows in (a, b))
        damping = reach / (reach + epsilon)
        f, g = torch.zeros_like(a), torch.zeros_like(b)
        for _ in range(self.iterations):
            before = f
            f = damping * softmin(log_b + g / epsilon, cost, epsilon)
            g = damping * softmin(log_a + f / epsilon, cost.T, epsilon)
            if float((f - before).abs().max()) <= self.tolerance * epsilon:
                break
        f = damping * softmin(log_b + g / epsilon, cost, epsilon)
        lost_a, lost_b = 1 - (-f / reach).exp(), 1 - (-g / reach).exp()
        mass = (a * (1 - lost_a)).sum(dim=1)  # of the plan
        value = reach * ((a * lost_a).sum(dim=1) + (b * lost_b).sum(dim=1)) - epsilon * (mass - 1)
        return value, (reach + epsilon) * lost_a, (reach + epsilon) * lost_b
