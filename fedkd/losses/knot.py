"""The optimal transport loss of KNOT (Bhardwaj et al., COLING 2022)."""

from __future__ import annotations

import warnings
from dataclasses import replace
from functools import lru_cache
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.array_checks import as_cost, check_literal
from fedkd.aggregation.functional import Solver, barycenter, merge_label_sets
from fedkd.aggregation.label_sets import as_groups
from fedkd.errors import ArgumentError
from fedkd.losses._inputs import (
    Reduction,
    TensorLike,
    as_float,
    as_targets,
    broadcast,
    check_positive,
    reduce,
)
from fedkd.losses.kd import tempered_cross_entropy
from fedkd.transport.base import Transport
from fedkd.transport.rectangular import RectangularTransport
from fedkd.transport.solver import ConvergenceStats, EntropicTransport, build_transport

Objective = Literal["mixture", "sum", "barycenter"]


def knot_loss(
    logits: Tensor,
    targets: TensorLike,
    cost: TensorLike,
    *,
    weights: TensorLike | None = None,
    groups: TensorLike | None = None,
    objective: Objective = "mixture",
    ce_weight: float | None = None,
    solver: Solver = "auto",
    relative_reg: float = 0.05,
    debias: bool = False,
    max_iter: int = 200,
    tolerance: float = 1e-3,
    reduction: Reduction = "mean",
) -> Tensor:
    """Compute the optimal transport loss from s = softmax(logits) to one or more teachers.

    This is the loss of KNOT (Bhardwaj et al., COLING 2022). OT(a, b) = min_P <P, C> + ε KL(P | abᵀ)
    over plans P with marginals a and b, where ε = 0 unless Sinkhorn is used. Gradients come from
    the dual potentials and only reach ``logits``. Second derivatives are not supported.

    Args:
        logits: Student outputs, shape (..., num_classes).
        targets: Probabilities p, shape (..., num_classes) or (..., num_teachers, num_classes), or
            integer class indices, shape (...). They are broadcast over the batch.
        cost: Cost C[i, j] of predicting class i instead of j, non-negative with a zero diagonal,
            shape (num_classes, num_classes). See :func:`cost_matrix`.
        weights: Teacher weights w, broadcastable to (..., num_teachers), by default uniform. The
            ``sum`` objective uses them as given, and the others normalize them.
        groups: The teachers' label sets for the ``sum`` objective, as in
            :func:`~fedkd.aggregation.merge_label_sets`. A coarse class lies at its group's center.
        objective: ``mixture`` for OT(s, Σ_k w_k p_k), ``sum`` for Σ_k w_k OT(s, p_k), or
            ``barycenter`` for the cross-entropy to the teachers' Wasserstein barycenter.
        ce_weight: Weight of an added cross-entropy to the teachers' weighted mean, without which
            a class whose probability approaches 0 never recovers. As in the ``knot`` method, the
            default is 1 for ``mixture`` and 0 for ``sum``. It suits a largest cost of about 1.
        solver: ``sinkhorn``, ``pot`` for exact transport with POT, or ``auto``, which uses an exact
            closed form for ordinal and uniform costs and Sinkhorn otherwise.
        relative_reg: Sinkhorn's regularization ε, as a fraction of the largest cost.
        debias: Whether to use the Sinkhorn divergence (Feydy et al., 2019), which is 0 for s = p.
        max_iter: Maximum number of Sinkhorn iterations. Not used for barycenters.
        tolerance: Threshold on Sinkhorn's L1 marginal error. Not used for barycenters.
        reduction: ``mean`` or ``sum`` over samples, or ``none`` for losses of shape (...).

    Raises:
        ValueError: If shapes mismatch, logits are not finite, targets are not probabilities, or the
            cost, the weights or an option is invalid.

    Example:
        >>> cost = [[0, 1, 2], [1, 0, 1], [2, 1, 0]]
        >>> knot_loss(torch.zeros(2, 3), [0, 1], cost, ce_weight=0, reduction="none")
        tensor([1.0000, 0.6667])
    """
    check_literal("objective", objective, Objective)
    check_literal("solver", solver, Solver)
    check_literal("reduction", reduction, Reduction)
    check_positive(relative_reg=relative_reg, max_iter=max_iter, tolerance=tolerance)
    if ce_weight is None:
        ce_weight = default_ce_weight(objective)
    if as_float("ce_weight", ce_weight, minimum=0) and objective == "barycenter":
        raise ArgumentError("$key does not apply to `objective='barycenter'`.", key="ce_weight")
    if groups is not None and objective != "sum":
        raise ArgumentError("$key requires `objective='sum'`.", key="groups")
    logits = as_float("logits", logits)
    device, batch_shape, num_classes = logits.device, logits.shape[:-1], logits.shape[-1]
    logits = logits.cpu()  # where the compiled solvers run
    cost = as_cost(cost, num_classes)
    probs, weights = _teachers(logits, targets, weights, objective)
    if not len(probs):
        return reduce(logits.sum(dim=-1), reduction).to(device)
    logits = logits.reshape(-1, num_classes)
    with torch.autocast("cpu", enabled=False):
        if objective == "barycenter":
            center = barycenter(probs, weights, cost=cost, solver=solver, relative_reg=relative_reg)
            losses = tempered_cross_entropy(logits, center, 1.0, "none")
            return reduce(losses.view(batch_shape), reduction).to(device)
        mean = (weights[:, :, None] * probs).sum(dim=1)
        if ce_weight and groups is not None:
            mean = merge_label_sets(probs, groups, weights) * weights.sum(dim=1, keepdim=True)
        if groups is not None:  # A teacher agrees with the student on classes it does not know.
            groups = as_groups(groups, tuple(probs.shape[1:]))
            known, own = torch.tensor(groups >= 0).to(probs), logits.detach().softmax(1)[:, None]
            probs = torch.nn.functional.normalize((probs + 1e-12) * known, p=1, dim=2)
            probs = probs * (own * known).sum(dim=2, keepdim=True) + own * (1 - known)
        transport = _cached_transport(
            cost.tobytes(),
            num_classes,
            b"" if groups is None else np.asarray(groups).tobytes(),
            solver=solver,
            epsilon=relative_reg,
            iterations=max_iter,
            tolerance=tolerance,
            debias=debias,
        )
        loss = _transport_loss(transport, logits, probs, weights, reduction)
        if ce_weight:
            loss = loss + ce_weight * reduce(
                tempered_cross_entropy(logits, mean, 1.0, "none"), reduction
            )
    return (loss.view(batch_shape) if reduction == "none" else loss).to(device)


def default_ce_weight(objective: Objective) -> float:
    """Return the weight of KNOT's cross-entropy term for an objective.

    ``sum`` is the paper's pure loss, whose median-like optimum this term would pull away.
    """
    return 1.0 if objective == "mixture" else 0.0


def _teachers(
    logits: Tensor, targets: TensorLike, weights: TensorLike | None, objective: str
) -> tuple[Tensor, Tensor]:
    """Return probabilities, shape (num_samples, num_teachers, num_classes), and their weights."""
    probs = as_targets(targets, logits)
    if probs.dim() <= logits.dim():
        if weights is not None:
            hint = "To weight samples, use `reduction='none'`."
            raise ArgumentError("$key needs targets with a teacher axis.", key="weights", hint=hint)
        probs = broadcast("targets", probs, logits.shape).reshape(-1, 1, logits.shape[-1])
        return probs, probs.new_ones(len(probs), 1)
    num_teachers, num_classes = max(1, probs.shape[-2]), logits.shape[-1]
    shape = (*logits.shape[:-1], num_teachers)
    probs = broadcast("targets", probs, (*shape, num_classes)).reshape(-1, shape[-1], num_classes)
    weights = as_float("weights", 1 / num_teachers if weights is None else weights, minimum=0)
    weights = broadcast("weights", weights.detach().to(probs), shape).reshape(-1, num_teachers)
    total = weights.sum(dim=1, keepdim=True)
    if objective != "sum" and not total.all():
        raise ArgumentError("$key must have a positive sum for every sample.", key="weights")
    if objective == "mixture":
        mixture = ((weights / total)[:, :, None] * probs).sum(dim=1, keepdim=True)
        return mixture, torch.ones_like(total)
    return probs, weights.contiguous()


@lru_cache(maxsize=4)
def _cached_transport(cost: bytes, num_classes: int, groups: bytes, **options: Any) -> Transport:
    """Build an optimal transport solver, cached by the cost matrix's bytes and the options."""
    with torch.inference_mode(False):  # a later call may need gradients
        matrix = np.frombuffer(cost).reshape(num_classes, -1).copy()
        if not groups:
            return build_transport(matrix, **options)
        label_sets = np.frombuffer(groups, np.int64).reshape(-1, num_classes)
        return RectangularTransport(matrix, label_sets, lambda c: build_transport(c, **options))


def _transport_loss(
    transport: Transport, logits: Tensor, probs: Tensor, weights: Tensor, reduction: Reduction
) -> Tensor:
    stats = ConvergenceStats()
    if isinstance(transport, EntropicTransport):
        transport = replace(transport, stats=stats)
    compute = transport.sample_costs if reduction == "none" else transport.total_cost
    loss = compute(
        logits.softmax(dim=1), transport.prepare(probs), weights, torch.arange(len(probs))
    )
    if stats.unconverged:
        message = "Sinkhorn did not converge. Increase `max_iter` or `relative_reg`."
        warnings.warn(message, RuntimeWarning, stacklevel=3)
    return loss / len(probs) if reduction == "mean" else loss
