"""Optimal transport losses, computed in closed form if possible and by Sinkhorn otherwise."""

from dataclasses import dataclass, field, replace
from typing import Self

import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array
from fedkd.transport.base import Transport
from fedkd.transport.exact import ExactTransport
from fedkd.transport.kernel import GibbsKernel, gibbs_kernel
from fedkd.transport.sinkhorn import attach_gradient, solve, weighted_costs
from fedkd.transport.solver_choice import (
    CLOSED_FORM,
    NETWORK_SIMPLEX,
    Solver,
    choose_solver,
    l1_embedding,
)


@dataclass(frozen=True)
class ClosedFormTransport(Transport):
    """Exact transport cost ‖aM − bM‖₁, with the ``matrix`` M from :func:`l1_embedding`."""

    matrix: Tensor

    @property
    def needs_cpu(self) -> bool:
        """False, since this is a few PyTorch operations."""
        return False

    def to(self, device: torch.device) -> Self:
        """Return a copy with the matrix on ``device``, in float32 on an accelerator."""
        if device.type == "cpu":
            return self
        return replace(self, matrix=self.matrix.to(device, torch.float32))

    def _embed(self, probs: Tensor) -> Tensor:
        return probs @ self.matrix.to(probs) if self.matrix.dim() else probs

    def _l1_norm(self, embedded: Tensor) -> Tensor:
        norm = embedded.abs().sum(dim=-1)
        return norm if self.matrix.dim() else norm * self.matrix

    def prepare(self, targets: Tensor) -> Tensor:
        """Embed teacher probabilities in a space where L1 distance equals transport cost.

        Args:
            targets: Teacher probabilities, shape (num_samples, num_teachers, num_classes).

        Returns:
            Embeddings of shape (num_samples, num_teachers, width).
        """
        if targets.device.type != "cpu" or not self.matrix.dim():
            return self._embed(targets)
        return self._embed(targets.double()).to(targets.dtype)

    def sample_costs(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return weighted student-teacher transport costs, as L1 distances after a linear map.

        Args:
            student: Student probabilities, shape (batch_size, num_classes).
            prepared: Output of :meth:`prepare`, shape (num_samples, num_teachers, width).
            weights: Float32 teacher weights, shape (num_samples, num_teachers).
            indices: Sample indices of the batch, int64, shape (batch_size,).

        Returns:
            Costs of shape (batch_size,), differentiable in ``student``.
        """
        teachers = prepared.index_select(0, indices).to(student)
        distances = self._l1_norm(self._embed(student)[:, None] - teachers)
        return (weights.index_select(0, indices).to(student) * distances).sum(dim=1)


@dataclass
class ConvergenceStats:
    """Counts of all transport problems solved and of those that did not converge."""

    solved: int = 0
    unconverged: int = 0


@dataclass(frozen=True)
class EntropicTransport(Transport):
    """Entropic optimal transport computed by Sinkhorn, with convergence counts in ``stats``."""

    gibbs: GibbsKernel
    iterations: int
    tolerance: float
    stats: ConvergenceStats = field(default_factory=ConvergenceStats)

    def prepare(self, targets: Tensor) -> Tensor:
        """Pad teacher probabilities to the SIMD width if compiled Sinkhorn will be used.

        Args:
            targets: Teacher probabilities, shape (num_samples, num_teachers, num_classes).

        Returns:
            Probabilities of shape (num_samples, num_teachers, width), with width ≥ num_classes.
        """
        from fedkd.transport._kernels.sinkhorn import pad_marginals  # noqa: PLC0415  # Numba

        return pad_marginals(targets, self.gibbs) if self._use_jit(targets) else targets

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the batch's total optimal transport cost, in one Numba call if possible.

        Args:
            student: Student probabilities, shape (batch_size, num_classes).
            prepared: Output of :meth:`prepare`, shape (num_samples, num_teachers, width).
            weights: Float32 teacher weights, shape (num_samples, num_teachers).
            indices: Sample indices of the batch, int64, shape (batch_size,).

        Returns:
            A scalar, differentiable in ``student``.
        """
        from fedkd.transport._kernels.sinkhorn import total_cost_compiled  # noqa: PLC0415  # Numba

        if self._use_jit(student) and len(indices):
            result = total_cost_compiled(
                student.detach(),
                prepared,
                weights,
                indices,
                self.gibbs,
                iterations=self.iterations,
                tolerance=self.tolerance,
            )
            if result is not None:
                value, gradient, converged = result
                self._count(len(indices) * weights.shape[1], converged)
                return attach_gradient(student, value, gradient)
        return super().total_cost(student, prepared, weights, indices)

    def sample_costs(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the weighted sum of entropic transport costs from the student to each teacher.

        Args:
            student: Student probabilities, shape (batch_size, num_classes).
            prepared: Output of :meth:`prepare`, shape (num_samples, num_teachers, width).
            weights: Float32 teacher weights, shape (num_samples, num_teachers).
            indices: Sample indices of the batch, int64, shape (batch_size,).

        Returns:
            Costs of shape (batch_size,), differentiable in ``student``.
        """
        targets = prepared[indices][..., : student.shape[1]].to(student)
        flat = targets.reshape(-1, student.shape[1])
        solution = solve(
            student.detach(), flat, self.gibbs, iterations=self.iterations, tolerance=self.tolerance
        )
        self._count(len(flat), int((solution.marginal_error <= self.tolerance).sum()))
        return weighted_costs(student, solution.f, solution.value, weights[indices])

    def _use_jit(self, like: Tensor) -> bool:
        kernel = self.gibbs.kernel(torch.float32, self.tolerance)
        return (
            len(self.gibbs.cost) > 2
            and kernel is not None
            and kernel.dtype == like.dtype == torch.float32
        )

    def _count(self, solved: int, converged: int) -> None:
        self.stats.solved += solved
        self.stats.unconverged += solved - converged


def build_transport(
    ground_cost: Tensor | Float64Array,
    *,
    solver: Solver = "auto",
    epsilon: float = 0.05,
    iterations: int = 200,
    tolerance: float = 1e-3,
) -> Transport:
    """Build the transport loss for a ground cost.

    Args:
        ground_cost: Non-negative matrix with a zero diagonal, indexed [true, predicted], shape
            (num_classes, num_classes).
        solver: ``auto`` uses a closed form if :func:`l1_embedding` finds one, else Sinkhorn.
        epsilon: Entropic regularization, as a fraction of the largest cost.
        iterations: Maximum number of Sinkhorn iterations.
        tolerance: Convergence threshold on the L1 marginal error.
    """
    # The solvers move mass from the student's prediction, in the rows, to the target.
    cost = torch.as_tensor(ground_cost, dtype=torch.float64).T.contiguous()
    name = choose_solver(cost.numpy(force=True).T, solver)
    if name == NETWORK_SIMPLEX:
        return ExactTransport(cost)
    if name == CLOSED_FORM:
        return ClosedFormTransport(torch.as_tensor(l1_embedding(cost.numpy(force=True))))
    max_cost = float(cost.max()) or 1.0
    gibbs = gibbs_kernel(cost, epsilon * max_cost)
    return EntropicTransport(gibbs, iterations, tolerance)
