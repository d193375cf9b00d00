"""Probability calibration, and the decision rules that apply to its result.

Start at :mod:`.scaling`, which has the temperature and the intercepts. :mod:`.validation` fits them
from sums that the clients report, so that the server needs no labels. :mod:`.decisions` turns
probabilities into classes, and :mod:`.abstention` chooses when to predict none.
"""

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
