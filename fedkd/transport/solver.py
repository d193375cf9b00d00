"""How transport costs are computed: in closed form where the cost has one, else by Sinkhorn."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import Tensor

from fedkd.errors import ScenarioError, expected
from fedkd.scenario.config import Solver
from fedkd.transport.divergence import SinkhornDivergence
from fedkd.transport.geomloss_compat import geomloss_cost, geomloss_schedule, geomloss_solve
from fedkd.transport.ground_cost import LabelSpace
from fedkd.transport.kernel import GibbsKernel, gibbs_kernel
from fedkd.transport.sinkhorn import attach_gradient, check_distributions, solve, weighted_total

try:
    from fedkd.transport._kernels.sinkhorn import pad_marginals, total_cost_compiled
except ImportError:  # numba has no wheel for this machine
    pad_marginals = total_cost_compiled = None  # type: ignore[assignment]  # functions elsewhere

CLOSED_FORM_TOLERANCE = (
    1e-6  # of the largest cost: how far a cost may be from one with a closed form
)


class Transport(Protocol):
    """Optimal transport under one ground cost, from students to teachers that never change."""

    def prepare(self, targets: Tensor) -> Tensor:
        """Return (..., width) float32 of what later calls need of ``targets`` (..., labels)."""

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return Σ_rows Σ_k w_k OT(student, target_k), a scalar differentiable in ``student``.

        Args:
            student: distributions of a batch, (batch, labels).
            prepared: what :meth:`prepare` returned of (rows, teachers, labels).
            weights: w, (rows, teachers) float32, on the CPU as ``prepared`` is: only what a batch
                needs goes where the student is.
            indices: which of the prepared rows belong to the batch, (batch,) int64.
        """


@dataclass(frozen=True)
class ClosedFormTransport:
    """OT(a, b) = ‖aM − bM‖₁, exactly; ``matrix`` M is (labels, width)."""

    matrix: Tensor

    def prepare(self, targets: Tensor) -> Tensor:
        """Return ``targets`` M."""
        return (targets.double() @ self.matrix.to(targets.device)).to(targets.dtype)

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the sum of w_k ‖sM − p_k M‖₁."""
        embedded = (student @ self.matrix.to(student))[:, None]
        distances = (embedded - prepared[indices].to(student)).abs().sum(dim=2)
        return (weights[indices].to(student) * distances).sum()


@dataclass
class ConvergenceStats:
    """How many pairs were solved, and how many of them stopped before their tolerance."""

    solved: int = 0
    unconverged: int = 0


@dataclass(frozen=True)
class EntropicTransport:
    """OT_ε by Sinkhorn with one shared kernel; ``stats`` counts what did not converge."""

    gibbs: GibbsKernel
    iterations: int
    tolerance: float
    stats: ConvergenceStats = field(default_factory=ConvergenceStats)

    def prepare(self, targets: Tensor) -> Tensor:
        """Return the targets, padded to whole vectors where the compiled solver reads them."""
        return pad_marginals(targets, self.gibbs) if self._compiles(targets) else targets

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the sum of w_k OT_ε, with the envelope gradient."""
        fixed = student.detach()
        if self._compiles(student) and len(indices):
            result = total_cost_compiled(
                fixed,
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
            fixed, flat, self.gibbs, iterations=self.iterations, tolerance=self.tolerance
        )
        self._count(len(flat), int((solution.marginal_error <= self.tolerance).sum()))
        return weighted_total(student, solution.f, solution.value, weights[indices])

    def _compiles(self, like: Tensor) -> bool:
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
    """The published code's unconverged Sinkhorn; ``cost`` (labels, labels) has no zeros."""

    cost: Tensor
    schedule: tuple[float, ...]

    def prepare(self, targets: Tensor) -> Tensor:
        """Return the targets as they are."""
        return targets

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the weighted sum of geomloss's values, with its gradient."""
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
    """Return the transport for the ground cost of a label space.

    Args:
        space: the labels and their cost.
        solver: ``auto`` takes a closed form where the cost itself shows one (two labels, equal
            costs, a line) and Sinkhorn elsewhere.
        epsilon: regularization, a share of the largest cost.
        iterations: most Sinkhorn steps of a pair.
        tolerance: L1 error of a marginal at which a pair stops.
        debias: take the Sinkhorn divergence; a closed form has no bias.
        reach: how far mass moves, a share of the largest cost. None: any distance.

    Raises:
        ScenarioError: ``geomloss_compat`` for labels without points at power 1.
    """
    cost = torch.as_tensor(space.cost, dtype=torch.float64)
    if solver == "geomloss_compat" and len(cost) > 1:
        if space.points is None:
            raise ScenarioError(
                expected(
                    "solver",
                    solver,
                    "have labels at points and labels.power = 1",
                    "solver = 'sinkhorn', or another geometry than 'matrix'",
                )
            )
        points = torch.as_tensor(space.points, dtype=torch.float64)
        return GeomlossCompat(geomloss_cost(points), geomloss_schedule(points))
    matrix = None if solver == "sinkhorn" or reach is not None else l1_embedding(cost)
    if matrix is not None:
        return ClosedFormTransport(matrix)
    largest = float(cost.max()) or 1.0
    gibbs = gibbs_kernel(cost, epsilon * largest)
    if debias or reach is not None:
        limit = None if reach is None else reach * largest
        return SinkhornDivergence(gibbs, iterations, tolerance, debias, limit)
    return EntropicTransport(gibbs, iterations, tolerance)


def l1_embedding(cost: Tensor) -> Tensor | None:
    """Return M with OT(a, b) = ‖aM − bM‖₁ for a (labels, labels) ``cost``, if there is a known one.

    Known are up to two labels, equal costs (total variation), and distances along a line (the area
    between distribution functions; Peyré and Cuturi 2019, section 2.6); this is read off the cost
    itself. None for any other cost.
    """
    cost = cost.double()
    labels, largest = len(cost), float(cost.max())
    if labels == 1:
        return torch.zeros(1, 1, dtype=torch.float64)
    if labels == 2:
        return torch.stack([cost[0, 1:], torch.zeros(1, dtype=torch.float64)])
    eye = torch.eye(labels, dtype=torch.float64)
    if bool(((cost - largest * (1 - eye)).abs() <= CLOSED_FORM_TOLERANCE * largest).all()):
        return eye * (largest / 2)
    end_of_line = int(cost.max(dim=1).values.argmax())
    positions = cost[end_of_line]
    if bool(
        ((positions[:, None] - positions).abs() - cost).abs().max()
        <= CLOSED_FORM_TOLERANCE * largest
    ):
        return _line_embedding(positions)
    return None


def _line_embedding(positions: Tensor) -> Tensor:
    """Return M (labels, labels − 1) with (aM)_c = Δ_c F_a(c), for labels at ``positions``."""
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
    """Entropic optimal transport between a classifier's probabilities and soft labels.

    The mean over the batch of Σ_k w_k OT_ε(softmax(logits), targets_k), where OT_ε(a, b) =
    min_P <P, C> + ε KL(P | a bᵀ) over plans P with marginals a and b (Cuturi 2013). That is the
    value of POT's ``ot.solve(C, a, b, reg=ε, reg_type="KL")``, for all rows at once. With
    ``debias`` it is geomloss's Sinkhorn divergence (Feydy et al., AISTATS 2019). Several teachers
    and their weights make it the loss of KNOT (Bhardwaj et al., COLING 2022). The gradient is
    that of the dual potentials: no step is unrolled, and there is no second derivative.

    Args:
        logits: of the classifier, (batch, labels), any float; half precision counts in float32.
        targets: distributions, (batch, labels), or one a teacher, (batch, teachers, labels).
        cost: C, what it costs to take one label for another, (labels, labels), not negative.
        epsilon: ε in the unit of the cost, POT's ``reg``; 0.05 times the largest cost when None.
        weights: Teacher weights w, broadcastable to (batch, teachers). Defaults to 1 / teachers.
        debias: subtract what either side costs to be transported to itself.
        iterations: most Sinkhorn steps of a pair.
        tolerance: L1 error of a marginal at which a pair stops.

    Returns:
        The loss, a scalar in the dtype of the logits, at least float32.

    Raises:
        ValueError: shapes that do not fit, targets that are no distributions, a cost that is
            negative or not finite.
    """
    if logits.dtype not in (torch.float32, torch.float64):
        logits = logits.float()
    labels = (len(logits), len(cost))
    fits = targets.dim() in (2, 3) and (len(targets), targets.shape[-1]) == labels
    if logits.shape != labels or not fits:
        shapes, relation = (tuple(logits.shape), tuple(targets.shape)), f"be {labels}, as the cost"
        raise ValueError(expected("shapes of logits and targets", shapes, relation, "soft labels"))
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
        relation = f"be broadcastable to (batch, teachers) = {tuple(teachers.shape[:2])}"
        raise ValueError(
            expected("weights.shape", tuple(weights.shape), relation, "one weight per teacher")
        ) from None
    largest = float(cost.max()) or 1.0
    gibbs = gibbs_kernel(cost.to(logits.device), 0.05 * largest if epsilon is None else epsilon)
    transport = (
        SinkhornDivergence(gibbs, iterations, tolerance, debias=True, reach=None)
        if debias
        else EntropicTransport(gibbs, iterations, tolerance)
    )
    rows = torch.arange(len(logits), device=logits.device)
    total = transport.total_cost(student, transport.prepare(teachers), weights.to(student), rows)
    return total / max(1, len(logits))
