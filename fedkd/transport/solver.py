"""Optimal transport losses, computed in closed form if possible and by Sinkhorn otherwise."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import Tensor

from fedkd.errors import ArgumentError, ScenarioError
from fedkd.scenario.config import Solver
from fedkd.transport.divergence import SinkhornDivergence
from fedkd.transport.geomloss_compat import geomloss_cost, geomloss_schedule, geomloss_solve
from fedkd.transport.ground_cost import LabelSpace
from fedkd.transport.kernel import GibbsKernel, gibbs_kernel
from fedkd.transport.sinkhorn import attach_gradient, check_distributions, solve, weighted_total

try:
    from fedkd.transport._kernels.sinkhorn import pad_marginals, total_cost_compiled
except ImportError:  # Numba is unavailable on this platform
    pad_marginals = total_cost_compiled = None  # type: ignore[assignment]  # checked before use

CLOSED_FORM_TOLERANCE = 1e-6  # for detecting costs with a closed form, relative to the largest cost


class Transport(Protocol):
    """An optimal transport loss between student probabilities and fixed teacher probabilities."""

    def prepare(self, targets: Tensor) -> Tensor:
        """Convert targets of shape (..., num_classes) to the solver's format, (..., width)."""

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return Σ_k w_k OT(student, target_k) summed over a batch, differentiable in ``student``.

        Args:
            student: Student probabilities, shape (batch_size, num_classes).
            prepared: Output of :meth:`prepare` on CPU, shape (num_samples, num_teachers, width).
            weights: Float32 teacher weights w on CPU, shape (num_samples, num_teachers).
            indices: Sample indices of the batch, int64, shape (batch_size,).
        """


@dataclass(frozen=True)
class ClosedFormTransport:
    """Exact transport cost ‖aM − bM‖₁, with the ``matrix`` M from :func:`l1_embedding`."""

    matrix: Tensor

    def prepare(self, targets: Tensor) -> Tensor:
        """Embed teacher probabilities in a space where L1 distance equals transport cost."""
        return (targets.double() @ self.matrix.to(targets.device)).to(targets.dtype)

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the weighted sum of L1 distances between the embedded student and teachers."""
        embedded = (student @ self.matrix.to(student))[:, None]
        distances = (embedded - prepared[indices].to(student)).abs().sum(dim=2)
        return (weights[indices].to(student) * distances).sum()


@dataclass
class ConvergenceStats:
    """Counts of all transport problems solved and of those that did not converge."""

    solved: int = 0
    unconverged: int = 0


@dataclass(frozen=True)
class EntropicTransport:
    """Entropic optimal transport computed by Sinkhorn, with convergence counts in ``stats``."""

    gibbs: GibbsKernel
    iterations: int
    tolerance: float
    stats: ConvergenceStats = field(default_factory=ConvergenceStats)

    def prepare(self, targets: Tensor) -> Tensor:
        """Pad the targets to the SIMD width if the compiled solver will be used."""
        return pad_marginals(targets, self.gibbs) if self._use_jit(targets) else targets

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the weighted sum of entropic transport costs from the student to each teacher."""
        probs = student.detach()
        if self._use_jit(student) and len(indices):
            result = total_cost_compiled(
                probs,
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
        targets = prepared[indices][..., : student.shape[1]].to(student)
        flat = targets.reshape(-1, student.shape[1])
        solution = solve(
            probs, flat, self.gibbs, iterations=self.iterations, tolerance=self.tolerance
        )
        self._count(len(flat), int((solution.marginal_error <= self.tolerance).sum()))
        return weighted_total(student, solution.f, solution.value, weights[indices])

    def _use_jit(self, like: Tensor) -> bool:
        kernel = self.gibbs.kernel(torch.float32, self.tolerance)
        return (
            total_cost_compiled is not None
            and len(self.gibbs.cost) > 2
            and kernel is not None
            and kernel.dtype == like.dtype == torch.float32
            and like.device.type == "cpu"
        )

    def _count(self, solved: int, converged: int) -> None:
        self.stats.solved += solved
        self.stats.unconverged += solved - converged


@dataclass(frozen=True)
class GeomlossCompat:
    """The unconverged GeomLoss Sinkhorn loss used by KNOT's reference implementation."""

    cost: Tensor
    schedule: tuple[float, ...]

    def prepare(self, targets: Tensor) -> Tensor:
        """Return the teacher probabilities unchanged; this solver needs no preprocessing."""
        return targets

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the weighted sum of transport costs, matching GeomLoss's value and gradient."""
        targets = prepared[indices].to(student)
        b = targets.reshape(-1, student.shape[1])
        a = student.detach().repeat_interleave(targets.shape[1], dim=0)
        f, value = geomloss_solve(a, b, self.cost.to(a), self.schedule)
        return weighted_total(student, f, value, weights[indices])


def build_transport(
    space: LabelSpace,
    *,
    solver: Solver = "auto",
    epsilon: float = 0.05,
    iterations: int = 200,
    tolerance: float = 1e-3,
    debias: bool = False,
    reach: float | None = None,
) -> ClosedFormTransport | EntropicTransport | GeomlossCompat | SinkhornDivergence:
    """Build the transport loss for the ground cost of a label space.

    Args:
        space: Classes and their ground cost.
        solver: ``auto`` uses a closed form if :func:`l1_embedding` finds one, else Sinkhorn.
        epsilon: Entropic regularization, as a fraction of the largest cost.
        iterations: Maximum number of Sinkhorn iterations.
        tolerance: Convergence threshold on the L1 marginal error.
        debias: Whether to use the Sinkhorn divergence. Closed forms are already unbiased.
        reach: If set, the marginal penalty of unbalanced transport, relative to the largest cost.

    Raises:
        ScenarioError: If ``geomloss_compat`` is used and the cost is not a Euclidean distance.
    """
    cost = torch.as_tensor(space.cost, dtype=torch.float64)
    if solver == "geomloss_compat" and len(cost) > 1:
        if space.points is None:
            raise ScenarioError(
                "$key is $value, which needs `labels.power = 1` and a non-matrix geometry.",
                key="solver",
                value=solver,
                hint="Set `solver = 'sinkhorn'`.",
            )
        points = torch.as_tensor(space.points, dtype=torch.float64)
        return GeomlossCompat(geomloss_cost(points), geomloss_schedule(points))
    matrix = None if solver == "sinkhorn" or reach is not None else l1_embedding(cost)
    if matrix is not None:
        return ClosedFormTransport(matrix)
    max_cost = float(cost.max()) or 1.0
    gibbs = gibbs_kernel(cost, epsilon * max_cost)
    if debias or reach is not None:
        limit = None if reach is None else reach * max_cost
        return SinkhornDivergence(gibbs, iterations, tolerance, debias, limit)
    return EntropicTransport(gibbs, iterations, tolerance)


def l1_embedding(cost: Tensor) -> Tensor | None:
    """Return a matrix M with OT(a, b) = ‖aM − bM‖₁ under ``cost``, or None if none is known.

    Closed forms are detected for up to two classes, uniform costs (total variation) and distances
    on a line (the area between the CDFs; Peyré and Cuturi, 2019, section 2.6).
    """
    cost = cost.double()
    num_classes, max_cost = len(cost), float(cost.max())
    if num_classes == 1:
        return torch.zeros(1, 1, dtype=torch.float64)
    if num_classes == 2:
        return torch.stack([cost[0, 1:], torch.zeros(1, dtype=torch.float64)])
    eye = torch.eye(num_classes, dtype=torch.float64)
    if bool(((cost - max_cost * (1 - eye)).abs() <= CLOSED_FORM_TOLERANCE * max_cost).all()):
        return eye * (max_cost / 2)
    end_of_line = int(cost.max(dim=1).values.argmax())
    positions = cost[end_of_line]
    error = float(((positions[:, None] - positions).abs() - cost).abs().max())
    return _line_embedding(positions) if error <= CLOSED_FORM_TOLERANCE * max_cost else None


def _line_embedding(positions: Tensor) -> Tensor:
    """Return the matrix that maps a distribution to its CDF times the gaps between positions."""
    order = torch.argsort(positions)
    gaps = torch.diff(positions[order])
    below = torch.arange(len(positions))[:, None] <= torch.arange(len(positions) - 1)[None]
    matrix = torch.empty(len(positions), len(positions) - 1, dtype=torch.float64)
    matrix[order] = below * gaps
    return matrix


def sinkhorn_loss(
    logits: Tensor,
    targets: Tensor,
    cost: Tensor,
    *,
    epsilon: float | None = None,
    weights: Tensor | None = None,
    debias: bool = False,
    iterations: int = 200,
    tolerance: float = 1e-3,
) -> Tensor:
    """Compute the entropic optimal transport loss between logits and soft labels.

    The loss is the batch mean of Σ_k w_k OT_ε(softmax(logits), targets_k), where OT_ε(a, b) =
    min_P <P, C> + ε KL(P | a bᵀ) over plans P with marginals a and b (Cuturi, 2013). OT_ε matches
    POT's ``ot.solve(C, a, b, reg=ε, reg_type="KL")``. With several teachers, this is the KNOT loss
    (Bhardwaj et al., COLING 2022). Gradients come from the dual potentials without unrolling, so
    second derivatives are not supported.

    Args:
        logits: Classifier outputs, shape (batch_size, num_classes).
        targets: Soft labels, shaped like ``logits`` or (batch_size, num_teachers, num_classes).
        cost: Non-negative ground cost C between classes, shape (num_classes, num_classes).
        epsilon: Regularization ε in units of the cost. Defaults to 0.05 times the largest cost.
        weights: Teacher weights w, broadcastable to (batch_size, num_teachers). Uniform if None.
        debias: Whether to use the Sinkhorn divergence (Feydy et al., AISTATS 2019), as in GeomLoss.
        iterations: Maximum number of Sinkhorn iterations.
        tolerance: Convergence threshold on the L1 marginal error.

    Returns:
        A scalar in the dtype of ``logits``. Half precision is promoted to float32.

    Raises:
        ValueError: If shapes mismatch, targets are not distributions or the cost is invalid.
    """
    if logits.dtype not in (torch.float32, torch.float64):
        logits = logits.float()
    shape = (len(logits), len(cost))
    message = f"$key must match (batch_size, num_classes) = {shape}, got $value."
    if logits.shape != shape:
        raise ArgumentError(message, key="logits.shape", value=tuple(logits.shape))
    if targets.dim() not in (2, 3) or (len(targets), targets.shape[-1]) != shape:
        raise ArgumentError(message, key="targets.shape", value=tuple(targets.shape))
    student = torch.softmax(logits, dim=1)
    teachers = targets.detach().to(student)
    teachers = teachers if teachers.dim() == 3 else teachers[:, None]
    check_distributions("logits", student)
    check_distributions("targets", teachers)
    if weights is None:
        weights = student.new_full(teachers.shape[:2], 1 / max(1, teachers.shape[1]))
    try:
        weights = weights.expand(teachers.shape[:2]).contiguous()
    except RuntimeError:
        message = f"$key must be broadcastable to {tuple(teachers.shape[:2])}, got $value."
        raise ArgumentError(message, key="weights.shape", value=tuple(weights.shape)) from None
    max_cost = float(cost.max()) or 1.0
    gibbs = gibbs_kernel(cost.to(logits.device), 0.05 * max_cost if epsilon is None else epsilon)
    transport = (
        SinkhornDivergence(gibbs, iterations, tolerance, debias=True, reach=None)
        if debias
        else EntropicTransport(gibbs, iterations, tolerance)
    )
    indices = torch.arange(len(logits), device=logits.device)
    total = transport.total_cost(student, transport.prepare(teachers), weights.to(student), indices)
    return total / max(1, len(logits))
