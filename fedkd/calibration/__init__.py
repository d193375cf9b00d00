"""Probability calibration without labels, and the decision rules that apply to its result."""

from fedkd.calibration.decisions import (
    DecisionRule,
    balanced_decisions,
    fit_class_weights,
    min_cost_decisions,
    threshold_decisions,
)

__all__ = [
    "DecisionRule",
    "balanced_decisions",
    "fit_class_weights",
    "min_cost_decisions",
    "threshold_decisions",
]
