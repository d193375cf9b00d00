"""The optimal transport loss of KNOT (Bhardwaj et al., COLING 2022)."""

import warnings
from collections import deque
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.array_checks import as_array, as_cost, check_literal
from fedkd._utils.arrays import AnyArray, check_shape
from fedkd.aggregation.functional import barycenter
from fedkd.columns.alignment import align_cost
from fedkd.errors import ArgumentError, FedkdWarning, Notice
from fedkd.losses._inputs import (
    Reduction,
    TensorLike,
    as_float,
    as_targets,
    broadcast,
    check_non_negative,
    check_positive,
    eager,
    reduce,
    should_check,
)
from fedkd.losses.kd import tempered_cross_entropy
from fedkd.losses.knot_objectives import Objective, default_ce_weight
from fedkd.transport.base import Transport
from fedkd.transport.solver import (
    ClosedFormTransport,
    ConvergenceStats,
    EntropicTransport,
    build_transport,
)
from fedkd.transport.solver_choice import Solver

_ROWS_PER_BLOCK = 16


def knot_loss(
    logits: Tensor,
    targets: TensorLike,
    cost: TensorLike,
    *,
    weights: TensorLike | None = None,
    objective: Objective = "mixture",
    ce_weight: float | None = None,
    solver: Solver = "auto",
    relative_reg: float = 0.05,
    max_iter: int = 200,
    tolerance: float = 1e-3,
    reduction: Reduction = "mean",
    validate_args: bool = True,
) -> Tensor:
    """Compute the optimal transport loss from s = softmax(logits) to one or more teachers.

    This is the loss of KNOT (Bhardwaj et al., COLING 2022). OT(a, b) = min_P <P, C> + ε KL(P | abᵀ)
    over plans P with marginals a and b, where ε = 0 unless Sinkhorn is used. Gradients come from
    the dual potentials and only reach ``logits``. Second derivatives are not supported.

    Each call reads the cost on the host to select a solver. :class:`KnotLoss` does that only once.

    Args:
        logits: Student outputs, shape (..., num_classes).
        targets: Probabilities p, shape (..., num_classes) or (..., num_teachers, num_classes), or
            integer class indices, shape (...). They are broadcast over the batch.
        cost: Cost C[i, j] of predicting class j if i is true, non-negative with a zero diagonal,
            shape (num_classes, num_classes). See :func:`cost_matrix`.
        weights: Teacher weights w, broadcastable to (..., num_teachers), by default uniform. The
            ``sum`` objective uses them as given, and the others normalize them.
        objective: ``mixture`` for OT(Σ_k w_k p_k, s), ``sum`` for Σ_k w_k OT(p_k, s), or
            ``barycenter`` for the cross-entropy to the teachers' Wasserstein barycenter.
        ce_weight: Weight of an added cross-entropy to the teachers' weighted mean, without which
            a class whose probability approaches 0 never recovers. As in the ``knot`` method, the
            default is 1 for ``mixture`` and 0 for ``sum``. It suits a largest cost of about 1.
        solver: ``sinkhorn``, ``pot`` for exact transport with POT, or ``auto``, which uses an exact
            closed form for ordinal and uniform costs and Sinkhorn otherwise.
        relative_reg: Sinkhorn's regularization ε, as a fraction of the largest cost.
        max_iter: Maximum number of Sinkhorn iterations. Not used for barycenters.
        tolerance: Threshold on Sinkhorn's L1 marginal error. Not used for barycenters.
        reduction: ``mean`` or ``sum`` over samples, or ``none`` for losses of shape (...).
        validate_args: Whether to check the values of tensors, which waits for their GPU.

    Raises:
        ValueError: If shapes mismatch, logits are not finite, targets are not probabilities, or the
            cost, the weights or an option is invalid.

    Example:
        >>> cost = [[0, 1, 2], [1, 0, 1], [2, 1, 0]]
        >>> knot_loss(torch.zeros(2, 3), [0, 1], cost, ce_weight=0, reduction="none")
        tensor([1.0000, 0.6667])
    """
    loss = eager(_cached_loss)(
        cost,
        objective=objective,
        ce_weight=ce_weight,
        solver=solver,
        relative_reg=relative_reg,
        max_iter=max_iter,
        tolerance=tolerance,
        reduction=reduction,
        validate_args=validate_args,
    )
    return loss.forward(logits, targets, weights)


@dataclass(frozen=True)
class KnotBatch:
    """The teachers of one batch. Both :func:`knot_loss` and the ``knot`` method use its loss.

    Nothing is validated here. A run prepares the teachers of its whole transfer set once, and
    the solver reads the batch's rows in place.

    Attributes:
        transport: The solver.
        prepared: The teachers p_k from ``transport.prepare``, shape (num_samples, num_teachers,
            width). Their mixture counts as one teacher.
        weights: Their weights w_k, shape (num_samples, num_teachers).
        rows: The samples of the batch, on the device of ``prepared``, shape (batch_size,).
        soft_probs: The targets q of the cross-entropy term, shape (batch_size, num_classes).
    """

    transport: Transport
    prepared: Tensor
    weights: Tensor
    rows: Tensor
    soft_probs: Tensor

    def loss(
        self,
        logits: Tensor,
        ce_weight: float,
        temperature: float = 1.0,
        reduction: Reduction = "mean",
    ) -> Tensor:
        """Return Σ_k w_k OT(p_k, softmax(z)) + λ τ² CE(q, softmax(z / τ)).

        Args:
            logits: The student's outputs z, shape (batch_size, num_classes).
            ce_weight: The weight λ.
            temperature: The temperature τ, at which ``soft_probs`` are given.
            reduction: ``mean`` or ``sum`` over samples, or ``none`` for shape (batch_size,).
        """
        transport = self.transport
        student = logits.softmax(dim=1)
        if transport.needs_cpu:
            student = student.cpu()
        solve = transport.sample_costs if reduction == "none" else transport.total_cost
        loss = solve(student, self.prepared, self.weights, self.rows)
        if reduction == "mean":
            loss = loss / len(logits)
        loss = loss.to(logits.device, non_blocking=logits.is_cuda)
        if ce_weight:
            cross_entropy = tempered_cross_entropy(logits, self.soft_probs, temperature, reduction)
            loss = loss + ce_weight * temperature**2 * cross_entropy
        return loss


class KnotLoss(nn.Module):
    """The module form of :func:`knot_loss`, which validates and prepares the cost once.

    Ordinal and uniform costs have a closed form. It stays on the device of the logits and supports
    ``torch.compile(fullgraph=True)``, ``vmap`` and meta tensors. The other solvers run on the CPU,
    behind a graph break.

    Args:
        cost: Cost C[i, j] of predicting class j if i is true, shape (num_classes, num_classes). It
            is copied.
        objective: ``mixture``, ``sum`` or ``barycenter``.
        ce_weight: Weight of an added cross-entropy, by default 1 for ``mixture`` and 0 otherwise.
        solver: ``auto``, ``sinkhorn`` or ``pot``.
        relative_reg: Sinkhorn's regularization ε, as a fraction of the largest cost.
        max_iter: Maximum number of Sinkhorn iterations.
        tolerance: Threshold on Sinkhorn's L1 marginal error.
        reduction: ``mean`` or ``sum`` over samples, or ``none``.
        validate_args: Whether to check the values of tensors, which waits for their GPU.

    Raises:
        ValueError: If the cost or an option is invalid.

    Example:
        >>> loss = KnotLoss([[0, 1, 2], [1, 0, 1], [2, 1, 0]], ce_weight=0, reduction="none")
        >>> loss(torch.zeros(2, 3), [0, 1])
        tensor([1.0000, 0.6667])
    """

    _matrix: Tensor

    def __init__(
        self,
        cost: TensorLike,
        *,
        objective: Objective = "mixture",
        ce_weight: float | None = None,
        solver: Solver = "auto",
        relative_reg: float = 0.05,
        max_iter: int = 200,
        tolerance: float = 1e-3,
        reduction: Reduction = "mean",
        validate_args: bool = True,
    ) -> None:
        super().__init__()
        check_literal("objective", objective, Objective)
        check_literal("solver", solver, Solver)
        check_literal("reduction", reduction, Reduction)
        check_positive(relative_reg=relative_reg, max_iter=max_iter, tolerance=tolerance)
        self.ce_weight = default_ce_weight(objective) if ce_weight is None else ce_weight
        check_non_negative(ce_weight=self.ce_weight)
        if self.ce_weight and objective == "barycenter":
            raise ArgumentError("$key does not apply to `objective='barycenter'`.", key="ce_weight")
        self.reduction = reduction
        self.validate_args = validate_args
        self._objective = objective
        matrix = np.atleast_1d(as_array("cost", align_cost(cost)))
        self._num_classes = max(1, len(matrix))
        matrix = as_cost(matrix, range(self._num_classes))
        self._barycenter = partial(
            barycenter, cost=matrix, solver=solver, relative_reg=relative_reg
        )
        self._transport: Transport | None = None
        with torch.inference_mode(False):  # A later call may need gradients.
            if objective != "barycenter":
                self._transport = build_transport(
                    matrix,
                    solver=solver,
                    epsilon=relative_reg,
                    iterations=max_iter,
                    tolerance=tolerance,
                )
            if isinstance(self._transport, ClosedFormTransport):
                self.register_buffer("_matrix", self._transport.matrix.float(), persistent=False)

    def forward(
        self, logits: Tensor, targets: TensorLike, weights: TensorLike | None = None
    ) -> Tensor:
        """Compute the loss of a batch.

        Args:
            logits: Student outputs, shape (..., num_classes).
            targets: Probabilities, shape (..., num_classes) or (..., num_teachers, num_classes), or
                integer class indices, shape (...).
            weights: Teacher weights, broadcastable to (..., num_teachers), by default uniform.
        """
        check = should_check(logits, self.validate_args)
        logits = as_float("logits", logits, check=check)
        batch_shape = logits.shape[:-1]
        num_classes = logits.shape[-1]
        check_shape("cost", (self._num_classes,) * 2, (num_classes, num_classes))
        probs, weights = _teachers(logits, targets, weights, self._objective, check=check)
        if not len(probs):
            return reduce(logits.sum(dim=-1), self.reduction)
        logits = logits.reshape(-1, num_classes)
        with nullcontext() if logits.is_meta else torch.autocast(logits.device.type, enabled=False):
            transport = self._transport
            if isinstance(transport, ClosedFormTransport):  # PyTorch can trace all of it.
                # The buffer follows the module to its device, but `half()` must not round the cost.
                if self._matrix.dtype == logits.dtype:
                    transport = ClosedFormTransport(self._matrix)
                loss = self._loss(transport, logits, probs, weights)
            else:
                loss = eager(self._solve)(logits, probs, weights)
        return loss.view(batch_shape) if self.reduction == "none" else loss

    def _loss(self, transport: Transport, logits: Tensor, probs: Tensor, weights: Tensor) -> Tensor:
        is_mixed = self._objective == "mixture"
        mean = probs[:, 0] if is_mixed else (weights[:, :, None] * probs).sum(dim=1)
        rows = torch.arange(len(probs), device=probs.device)
        batch = KnotBatch(transport, transport.prepare(probs), weights, rows, mean)
        return batch.loss(logits, self.ce_weight, reduction=self.reduction)

    def _solve(self, logits: Tensor, probs: Tensor, weights: Tensor) -> Tensor:
        """Return the reduced loss, computed on the CPU."""
        device = logits.device
        logits, probs, weights = (tensor.cpu() for tensor in (logits, probs, weights))
        with torch.autocast("cpu", enabled=False):
            if self._transport is None:
                losses = tempered_cross_entropy(logits, self._barycenter(probs, weights), 1, "none")
                return reduce(losses, self.reduction).to(device)
            transport = self._transport
            stats = ConvergenceStats()
            if isinstance(transport, EntropicTransport):
                transport = replace(transport, stats=stats)
            loss = self._loss(transport, logits, probs, weights)
        if stats.unconverged:
            message = "Sinkhorn did not converge. Increase `max_iter` or `relative_reg`."
            warnings.warn(FedkdWarning(Notice(message, "sinkhorn_not_converged")), stacklevel=4)
        return loss.to(device)


def _teachers(
    logits: Tensor, targets: TensorLike, weights: TensorLike | None, objective: str, *, check: bool
) -> tuple[Tensor, Tensor]:
    """Return probabilities, shape (num_samples, num_teachers, num_classes), and their weights."""
    probs = as_targets(targets, logits, check=check)
    if probs.dim() <= logits.dim():
        if weights is not None:
            hint = "To weight samples, use `reduction='none'`."
            raise ArgumentError("$key needs targets with a teacher axis.", key="weights", hint=hint)
        probs = broadcast("targets", probs, logits.shape).reshape(-1, 1, logits.shape[-1])
        return probs, probs.new_ones(len(probs), 1)
    num_teachers, num_classes = max(1, probs.shape[-2]), logits.shape[-1]
    shape = (*logits.shape[:-1], num_teachers)
    probs = broadcast("targets", probs, (*shape, num_classes)).reshape(-1, shape[-1], num_classes)
    if weights is None:
        weights = probs.new_full((num_teachers,), 1 / num_teachers)
    weights = as_float("weights", weights, check=check, minimum=0)
    weights = broadcast("weights", weights.detach().to(probs), shape).reshape(-1, num_teachers)
    total = weights.sum(dim=1, keepdim=True)
    if check and objective != "sum" and not total.all():
        raise ArgumentError("$key must have a positive sum for every sample.", key="weights")
    if objective == "mixture":
        mixture = ((weights / total)[:, :, None] * probs).sum(dim=1, keepdim=True)
        return mixture, torch.ones_like(total)
    return probs, weights.contiguous()


_recent_losses: deque[tuple[object, list[bytearray], KnotLoss]] = deque(maxlen=4)


def _cached_loss(cost: TensorLike, **options: Any) -> KnotLoss:
    """Return a module for the arguments, reusing a recent one if the cost has not changed."""
    with torch._C._DisableFuncTorch():  # The module outlives the caller's `vmap` or `grad`.
        matrix = np.ascontiguousarray(as_array("cost", align_cost(cost)))
        key = (matrix.shape, matrix.dtype, options)
        blocks = _blocks(matrix)
        for other_key, other_blocks, loss in tuple(_recent_losses):
            if other_key == key and other_blocks == blocks:
                return loss
        loss = KnotLoss(matrix, **options)
    copies = {bytes(block): bytearray(block) for block in blocks}  # compared with memcmp
    _recent_losses.appendleft((key, [copies[bytes(block)] for block in blocks], loss))
    return loss


def _blocks(matrix: AnyArray) -> list[Any]:
    """Split a matrix's bytes into blocks that start on its diagonal.

    A uniform cost repeats one block, whose copy stays in the CPU's cache while it is compared.
    """
    values = matrix.reshape(-1).data
    size = _ROWS_PER_BLOCK * (len(matrix) + 1)
    return [values[start : start + size] for start in range(0, len(values), size)]
