"""Probability calibration, and the decision rules that apply to its result."""

from fedkd.calibration.decisions import (
    DecisionRule,
    balanced_decisions,
    fit_class_weights,
    min_cost_decisions,
    threshold_decisions,
)
from fedkd.calibration.scaling import Calibration, fit_to_labels, match_prior

__all__ = [
    "Calibration",
    "DecisionRule",
    "balanced_decisions",
    "fit_class_weights",
    "fit_to_labels",
    "match_prior",
    "min_cost_decisions",
    "threshold_decisions",
]
