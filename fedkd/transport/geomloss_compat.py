"""The unconverged Sinkhorn of the published KNOT code, for parity with it.

Emulates ``geomloss.SamplesLoss("sinkhorn", p=1, blur=1e-3, scaling=0.5, debias=False)``: one
symmetric averaged step for each ε of a schedule that halves from the diameter to the blur, then
one extrapolation (Feydy, thesis 2020, algorithm 3.5). The values lie well below the optimum: take
it to compare with published numbers, not to train with.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from fedkd.transport.log_domain import softmin
from fedkd.transport.sinkhorn import dual_value

BLUR = 1e-3
LOG_OF_ZERO = -100_000.0
MIN_DISTANCE = 1e-4


def geomloss_cost(points: Tensor) -> Tensor:
    """Return Euclidean distances of ``points`` (labels, d), never below 1e-4, diagonal included."""
    return torch.cdist(points, points).clamp(min=MIN_DISTANCE)


def geomloss_schedule(points: Tensor) -> tuple[float, ...]:
    """Return the values of ε: the diagonal of the points' bounding box halved down to the blur."""
    box = points.max(dim=0).values - points.min(dim=0).values
    diameter = float(box.norm())
    steps = np.exp(np.arange(np.log(diameter), np.log(BLUR), np.log(0.5)))
    return (diameter, *steps.tolist(), BLUR)


def geomloss_solve(
    a: Tensor, b: Tensor, cost: Tensor, schedule: tuple[float, ...]
) -> tuple[Tensor, Tensor]:
    """Return the dual potential f, (pairs, labels), and the value, (pairs,).

    Args:
        a: first marginals, (pairs, labels).
        b: second marginals, (pairs, labels).
        cost: from :func:`geomloss_cost`.
        schedule: from :func:`geomloss_schedule`.
    """
    log_a, log_b, transposed = _log(a), _log(b), cost.T
    g = softmin(log_a, transposed, schedule[0])
    f = softmin(log_b, cost, schedule[0])
    for epsilon in schedule:
        f, g = (
            (f + softmin(log_b + g / epsilon, cost, epsilon)) / 2,
            (g + softmin(log_a + f / epsilon, transposed, epsilon)) / 2,
        )
    f, g = (
        softmin(log_b + g / BLUR, cost, BLUR),
        softmin(log_a + f / BLUR, transposed, BLUR),
    )
    return f, dual_value(a, b, f, g)


def _log(indices: Tensor) -> Tensor:
    return torch.where(indices > 0, indices.log(), LOG_OF_ZERO)
