"""Classification metrics and their confidence intervals.

Start at :mod:`.scores`, which scores predictions on a test set. :mod:`.additive` computes metrics
from sums, for test data that stays at the clients. Intervals come from :mod:`.bootstrap` for one
seed, and from :mod:`.intervals` for several.
"""

from fedkd.metrics.risk import RiskScores, compute_risk_scores
from fedkd.metrics.semantics import semantic_distance

__all__ = ["RiskScores", "compute_risk_scores", "semantic_distance"]
