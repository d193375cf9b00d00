"""Debiased and unbalanced optimal transport between class distributions.

Entropic regularization biases the minimizer of OT(·, b) away from b. The Sinkhorn divergence
removes this bias and is 0 for a = b (Feydy et al., AISTATS 2019)::

    S(a, b) = OT(a, b) − ½ OT(a, a) − ½ OT(b, b)

Unbalanced transport replaces the marginal constraints with KL penalties of weight ρ (the reach), so
mass that would move farther than about ρ is discarded (Séjourné et al., arXiv 1910.12958)::

    OT(a, b) = min_P <P, C> + ε KL(P | a bᵀ) + ρ KL(P1 | a) + ρ KL(Pᵀ1 | b)
             = max_{f,g} <a, ρ − ρ e^{−f/ρ}> + <b, ρ − ρ e^{−g/ρ}> − ε <a bᵀ, e^{(f+g−C)/ε} − 1>

At the optimum e^{−f/ρ} = Σ_j b_j e^{(f+g_j−C_j)/ε}, so the gradient in a is (ρ + ε)(1 − e^{−f/ρ}).
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from fedkd.transport.base import Transport
from fedkd.transport.kernel import GibbsKernel
from fedkd.transport.log_domain import softmin
from fedkd.transport.sinkhorn import solve, weighted_costs

Gradients = tuple[Tensor, Tensor, Tensor]  # OT(a, b) and its gradients in a and b
MIN_MASS = 1e-30


@dataclass(frozen=True)
class SinkhornDivergence(Transport):
    """Entropic optimal transport that is debiased, unbalanced or both.

    Attributes:
        gibbs: Ground cost and regularization.
        iterations: Maximum number of Sinkhorn iterations.
        tolerance: Convergence threshold on the marginal error.
        debias: Whether to subtract the self-transport terms.
        reach: Marginal penalty ρ in units of the cost, or None for balanced transport.
    """

    gibbs: GibbsKernel
    iterations: int
    tolerance: float
    debias: bool
    reach: float | None

    def prepare(self, targets: Tensor) -> Tensor:
        """Append the Sinkhorn divergence's term ½ OT(b, b) (0 if disabled) to each target b.

        Args:
            targets: Teacher probabilities, shape (num_samples, num_teachers, num_classes).

        Returns:
            A tensor of shape (num_samples, num_teachers, num_classes + 1).
        """
        flat = targets.reshape(-1, targets.shape[-1])
        bias = self._solve(flat, flat)[0] / 2 if self.debias else flat.new_zeros(len(flat))
        return torch.cat([targets, bias.view(*targets.shape[:-1], 1).to(targets.dtype)], dim=-1)

    def sample_costs(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return each sample's weighted sum of student-teacher Sinkhorn divergences.

        Args:
            student: Student probabilities, shape (batch_size, num_classes).
            prepared: Output of :meth:`prepare`, shape (num_samples, num_teachers, num_classes + 1).
            weights: Float32 teacher weights, shape (num_samples, num_teachers).
            indices: Sample indices of the batch, int64, shape (batch_size,).

        Returns:
            Costs of shape (batch_size,), differentiable in ``student``.
        """
        num_classes = student.shape[1]
        probs = student.detach()
        batch = prepared[indices].to(student)
        num_teachers = batch.shape[1]
        value, gradient, _ = self._solve(probs, batch[..., :num_classes].reshape(-1, num_classes))
        value = value - batch[..., num_classes].reshape(-1)
        if self.debias:
            bias, grad_a, grad_b = self._solve(probs, probs)
            value = value - bias.repeat_interleave(num_teachers) / 2
            gradient = gradient - (grad_a + grad_b).repeat_interleave(num_teachers, dim=0) / 2
        return weighted_costs(student, gradient, value, weights[indices])

    def _solve(self, a: Tensor, b: Tensor) -> Gradients:
        """Return the entropic transport cost OT(a, b) and its gradients, before debiasing."""
        if self.reach is None:
            solution = solve(a, b, self.gibbs, iterations=self.iterations, tolerance=self.tolerance)
            return solution.value, solution.f, solution.g
        a = a.repeat_interleave(len(b) // max(1, len(a)), dim=0)
        return self._solve_unbalanced(a, b, self.reach)

    def _solve_unbalanced(self, a: Tensor, b: Tensor, reach: float) -> Gradients:
        epsilon = self.gibbs.epsilon
        cost = self.gibbs.cost.to(a)
        log_a, log_b = (rows.clamp(min=MIN_MASS).log() for rows in (a, b))
        damping = reach / (reach + epsilon)
        f = torch.zeros_like(a)
        g = torch.zeros_like(b)
        for _ in range(self.iterations):
            previous = f
            f = damping * softmin(log_b + g / epsilon, cost, epsilon)
            g = damping * softmin(log_a + f / epsilon, cost.T, epsilon)
            if float((f - previous).abs().max()) <= self.tolerance * epsilon:
                break
        f = damping * softmin(log_b + g / epsilon, cost, epsilon)
        lost_a = 1 - (-f / reach).exp()
        lost_b = 1 - (-g / reach).exp()
        mass = (a * (1 - lost_a)).sum(dim=1)  # total mass of the transport plan
        value = reach * ((a * lost_a).sum(dim=1) + (b * lost_b).sum(dim=1)) - epsilon * (mass - 1)
        return value, (reach + epsilon) * lost_a, (reach + epsilon) * lost_b
