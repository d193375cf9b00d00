"""Emulation of the GeomLoss call in KNOT's reference implementation.

Matches ``geomloss.SamplesLoss("sinkhorn", p=1, blur=1e-3, scaling=0.5, debias=False)``: one
symmetric averaged update per ε, halving from the diameter to the blur, then one extrapolation
(Feydy, PhD thesis, 2020, algorithm 3.5). It does not converge and underestimates the transport
cost, so it only serves as an oracle for the published results.
"""

import numpy as np
import torch
from torch import Tensor

from fedkd.transport.sinkhorn import dual_value
from tests.transport.log_domain import softmin

BLUR = 1e-3
LOG_OF_ZERO = -100_000.0
MIN_DISTANCE = 1e-4


def geomloss_cost(points: Tensor) -> Tensor:
    """Return pairwise Euclidean distances clamped to at least 1e-4, including the diagonal.

    Args:
        points: Class coordinates, shape (num_classes, dim).

    Returns:
        The ground cost, shape (num_classes, num_classes).
    """
    return torch.cdist(points, points).clamp(min=MIN_DISTANCE)


def geomloss_schedule(points: Tensor) -> tuple[float, ...]:
    """Return the ε-scaling schedule, halving from the bounding box diagonal down to the blur.

    Args:
        points: Class coordinates, shape (num_classes, dim).
    """
    box = points.max(dim=0).values - points.min(dim=0).values
    diameter = float(box.norm())
    steps = np.exp(np.arange(np.log(diameter), np.log(BLUR), np.log(0.5)))
    return (diameter, *steps.tolist(), BLUR)


def geomloss_solve(
    a: Tensor, b: Tensor, cost: Tensor, schedule: tuple[float, ...]
) -> tuple[Tensor, Tensor]:
    """Run GeomLoss's symmetric Sinkhorn iterations, one for each ε of a schedule.

    Args:
        a: Source distributions, shape (num_pairs, num_classes).
        b: Target distributions, shape (num_pairs, num_classes).
        cost: Output of :func:`geomloss_cost`, shape (num_classes, num_classes).
        schedule: Output of :func:`geomloss_schedule`.

    Returns:
        The dual potential f, shape (num_pairs, num_classes), and the cost, shape (num_pairs,).
    """
    log_a = _log(a)
    log_b = _log(b)
    transposed = cost.T
    g = softmin(log_a, transposed, schedule[0])
    f = softmin(log_b, cost, schedule[0])
    for epsilon in schedule:
        f, g = (
            (f + softmin(log_b + g / epsilon, cost, epsilon)) / 2,
            (g + softmin(log_a + f / epsilon, transposed, epsilon)) / 2,
        )
    f, g = softmin(log_b + g / BLUR, cost, BLUR), softmin(log_a + f / BLUR, transposed, BLUR)
    return f, dual_value(a, b, f, g)


def _log(probs: Tensor) -> Tensor:
    return torch.where(probs > 0, probs.log(), LOG_OF_ZERO)
