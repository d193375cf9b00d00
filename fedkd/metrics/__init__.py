"""Classification metrics and their confidence intervals."""

from fedkd.metrics.risk import RiskScores, compute_risk_scores
from fedkd.metrics.semantics import semantic_distance

__all__ = ["RiskScores", "compute_risk_scores", "semantic_distance"]
