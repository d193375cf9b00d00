"""Independent answers that transport and aggregation are checked against."""

from __future__ import annotations

import numpy as np
import ot
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array
from fedkd.protocol.encoding import decode
from fedkd.protocol.predictions import PROB_FLOOR, TeacherPredictions
from fedkd.transport.kernel import GibbsKernel
from fedkd.transport.sinkhorn import SinkhornOutput


def linear_program(a: Float64Array, b: Float64Array, cost: Float64Array) -> Float64Array:
    """Return the exact transport cost of every pair of rows, (pairs,), by POT's ``emd2``."""
    cost = np.ascontiguousarray(cost)
    pairs = zip(a, b, strict=True)
    return np.array([ot.emd2(x / x.sum(), y / y.sum(), cost) for x, y in pairs], np.float64)


def transport_cost(a: Tensor, b: Tensor, solution: SinkhornOutput, gibbs: GibbsKernel) -> Tensor:
    """Return <P, C> of the plan P that the dual potentials make, (pairs,)."""
    cost = gibbs.cost.to(a.device)
    log_density = (solution.f[:, :, None].double() + solution.g[:, None, :] - cost) / gibbs.epsilon
    plan = a[:, :, None].double() * b[:, None, :] * log_density.exp()
    return (torch.where(plan > 0, plan, 0) * cost).sum(dim=(1, 2)).to(a.dtype)


def gaussian_barycenter(means: Tensor, spreads: Tensor, weights: Tensor) -> tuple[Tensor, Tensor]:
    """Return mean and spread (..., d) of argmin_q Σ_k w_k W₂²(q, p_k): the weighted averages.

    ``means`` and ``spreads`` are (..., teachers, d), ``weights`` (..., teachers).
    """
    share = (weights / weights.sum(dim=-1, keepdim=True))[..., None]
    return (share * means).sum(dim=-2), (share * spreads).sum(dim=-2)


def exact_answers(intake: TeacherPredictions) -> Float64Array:
    """Return p_k ← (p_k + 1e-6) g_k / Σ of all teachers, (teachers, rows, labels) float64.

    Where a teacher is absent it answers uniformly.
    """
    stored = [np.load(intake.path(client)) for client in intake.clients]
    probs = (
        np.stack([decode(array, intake.num_classes) for array in stored]).astype(np.float64)
        + PROB_FLOOR
    )
    if intake.prior_factors is not None:
        probs *= intake.prior_factors[:, None]
    if intake.mask is not None:
        probs[~intake.mask] = 1.0
    return np.asarray(probs / probs.sum(axis=2, keepdims=True))
