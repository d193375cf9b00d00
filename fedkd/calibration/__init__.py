"""Probability calibration without labels, and the decision rules that apply to its result."""

from fedkd.calibration.decisions import (
    DecisionRule,
    balanced_decisions,
    fit_class_weights,
    min_cost_decisions,
    threshold_decisions,
)
from fedkd.calibration.intercepts import match_prior
from fedkd.calibration.scaling import Calibration, fit_to_labels
from fedkd.calibration.temperature import (
    ensemble_temperature,
    temperature_from_reference,
    temperature_from_spread,
)

__all__ = [
    "Calibration",
    "DecisionRule",
    "balanced_decisions",
    "ensemble_temperature",
    "fit_class_weights",
    "fit_to_labels",
    "match_prior",
    "min_cost_decisions",
    "temperature_from_reference",
    "temperature_from_spread",
    "threshold_decisions",
]
