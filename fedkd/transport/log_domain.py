"""The log-domain Sinkhorn update and ε-scaling (Schmitzer, SIAM J. Sci. Comput. 41(3), 2019)."""

from __future__ import annotations

import math

import torch
from torch import Tensor

STEPS_PER_EPSILON = 2


def softmin(scores: Tensor, cost: Tensor, epsilon: float) -> Tensor:
    """Compute the soft minimum −ε log Σ_j exp(scores_j − C_ij/ε), shape (num_pairs, num_classes).

    With scores = log b + g/ε, this is the update of f (Peyré and Cuturi, 2019, section 4.4).

    Args:
        scores: Log-domain scores, shape (num_pairs, num_classes).
        cost: Ground cost C, shape (num_classes, num_classes).
        epsilon: Entropic regularization ε, in units of the cost.
    """
    return -epsilon * torch.logsumexp(scores[:, None, :] - cost / epsilon, dim=2)


def epsilon_schedule(max_cost: float, epsilon: float) -> list[float]:
    """Return the ε-scaling schedule, halving from ``max_cost`` while it exceeds ``epsilon``."""
    halvings = max(0, math.ceil(math.log2(max_cost / epsilon))) if max_cost > 0 else 0
    return [max_cost / 2**step for step in range(halvings)]
