"""Reference implementations for testing optimal transport and aggregation."""

from typing import Any

import numpy as np
import ot
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array
from fedkd.aggregation.ensemble import PROB_FLOOR
from fedkd.federation.protocol.encoding import decode
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.transport.kernel import GibbsKernel
from fedkd.transport.sinkhorn import SinkhornOutput, solve, weighted_costs


def linear_program(a: Float64Array, b: Float64Array, cost: Float64Array) -> Float64Array:
    """Return the exact transport cost of each pair of rows, using POT's ``emd2``."""
    cost = np.ascontiguousarray(cost)
    pairs = zip(a, b, strict=True)
    return np.array([ot.emd2(x / x.sum(), y / y.sum(), cost) for x, y in pairs], np.float64)


def transport_cost(a: Tensor, b: Tensor, solution: SinkhornOutput, gibbs: GibbsKernel) -> Tensor:
    """Return <P, C> for each pair, where P is the plan defined by the dual potentials."""
    cost = gibbs.cost.to(a.device)
    log_density = (solution.f[:, :, None].double() + solution.g[:, None, :] - cost) / gibbs.epsilon
    plan = a[:, :, None].double() * b[:, None, :] * log_density.exp()
    return (torch.where(plan > 0, plan, 0) * cost).sum(dim=(1, 2)).to(a.dtype)


def gaussian_barycenter(means: Tensor, stds: Tensor, weights: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean and standard deviation of the W₂ barycenter of diagonal Gaussians.

    ``means`` and ``stds`` have shape (..., num_teachers, dim), and ``weights`` (..., num_teachers).
    """
    normalized = (weights / weights.sum(dim=-1, keepdim=True))[..., None]
    return (normalized * means).sum(dim=-2), (normalized * stds).sum(dim=-2)


def reference_probs(predictions: TeacherPredictions) -> Float64Array:
    """Return floored, prior-corrected probabilities in float64.

    The shape is (num_teachers, num_samples, num_classes). Missing predictions are uniform.
    """
    stored = [np.load(predictions.path(client)) for client in predictions.clients]
    probs = (
        np.stack([decode(array, predictions.num_classes) for array in stored]).astype(np.float64)
        + PROB_FLOOR
    )
    if predictions.prior_factors is not None:
        probs *= predictions.prior_factors[:, None]
    if predictions.mask is not None:
        probs[~predictions.mask] = 1.0
    return np.asarray(probs / probs.sum(axis=2, keepdims=True))


def sinkhorn(a: Tensor, b: Tensor, gibbs: GibbsKernel, **options: Any) -> Tensor:
    """Return fedkd's entropic cost of each pair of rows, differentiable in ``a``."""
    solution = solve(a.detach(), b, gibbs, **options)
    return weighted_costs(a, solution.f, solution.value, torch.ones(len(a), 1))
