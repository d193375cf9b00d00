"""The objectives of KNOT, which its loss and its settings share."""

from typing import Literal

Objective = Literal["mixture", "sum", "barycenter"]


def default_ce_weight(objective: Objective) -> float:
    """Return the weight of KNOT's cross-entropy term for an objective.

    ``sum`` is the paper's pure loss, whose median-like optimum this term would pull away.
    """
    return 1.0 if objective == "mixture" else 0.0
