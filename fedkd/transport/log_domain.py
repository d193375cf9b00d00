"""ε-scaling of log-domain Sinkhorn (Schmitzer, SIAM J. Sci. Comput. 41(3), 2019)."""

from __future__ import annotations

import math

STEPS_PER_EPSILON = 2


def epsilon_schedule(max_cost: float, epsilon: float) -> list[float]:
    """Return the ε-scaling schedule, halving from ``max_cost`` while it exceeds ``epsilon``."""
    halvings = max(0, math.ceil(math.log2(max_cost / epsilon))) if max_cost > 0 else 0
    return [max_cost / 2**step for step in range(halvings)]
