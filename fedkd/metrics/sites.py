"""Compare a site's own model with other models on that site's test data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd.metrics.bootstrap import make_bootstrap, paired_bootstrap_errors
from fedkd.metrics.intervals import NORMAL_QUANTILE
from fedkd.metrics.risk import compute_risk_scores, replicate_risk_scores, weighted_sums
from fedkd.metrics.scores import REGRESSION_METRICS, accuracy, expected_values, regression_scores

OWN = "own"
STUDENT = "student"
PERSONALIZED = "personalized"
MIN_EVENTS = 5  # samples outside the largest class
MIN_TEST_SAMPLES = 20  # or groups
MAX_FOLDS = 5  # with which a simulation cross-validates if a test set has fewer
_MEANS = ("accuracy", "brier", *REGRESSION_METRICS)  # the metrics that any test set determines

ByModel = Mapping[str, Mapping[str, float]]


@dataclass(frozen=True)
class SiteComparison:
    """Metrics by model and name. Those that the site's test set cannot determine are absent.

    Attributes:
        num_samples: Size of the test set.
        scores: Accuracy and the fields of :class:`~fedkd.metrics.risk.RiskScores`. For a
            continuous target, also the MAE and RMSE.
        errors: Half-widths of their 95% confidence intervals.
        paired_errors: The same for their differences from the site's own model.
        limitation: Why there are no intervals, or "".
    """

    num_samples: int
    scores: ByModel = field(default_factory=dict)
    errors: ByModel = field(default_factory=dict)
    paired_errors: ByModel = field(default_factory=dict)
    limitation: str = ""


def compare_on_site(
    predictions: Mapping[str, FloatArray],
    y_true: Int64Array,
    *,
    positive: int = 1,
    groups: Sequence[str] = (),
    bin_values: Sequence[float] = (),
    target: Float64Array | None = None,
) -> SiteComparison:
    """Score models on one site's test set, with paired Bayesian bootstrap intervals.

    With one class, under 5 samples outside the largest class or under 20 samples, a bootstrap is
    misleading. Only the accuracy, Brier score, MAE and RMSE are then given, without intervals.

    Args:
        predictions: Probabilities by model, each of shape (num_samples, num_classes). Differences
            are taken from the model "own", if there is one.
        y_true: True labels, shape (num_samples,).
        positive: Index of the event among two classes.
        groups: The ID of each sample's person, if any. Their samples are resampled together.
        bin_values: The value of each class, if the classes are bins of a continuous target.
        target: That target, shape (num_samples,). By default, the value of each sample's bin.

    Example:
        >>> compare_on_site({"own": np.full((30, 2), 0.5)}, np.zeros(30, int)).limitation
        'one class'
    """
    num_samples = len(y_true)
    if not num_samples:
        return SiteComparison(0, limitation=find_limitation(y_true))
    scores = {name: _score(probs, y_true, positive) for name, probs in predictions.items()}
    residuals = {}
    if len(bin_values):
        centers = np.asarray(bin_values, np.float64)
        target = centers[y_true] if target is None else target
        for name, probs in predictions.items():
            scores[name] |= regression_scores(probs, target, centers)
            residuals[name] = expected_values(probs, centers) - target
    limitation = find_limitation(y_true, groups)
    if limitation:
        means = {
            name: {key: values[key] for key in _MEANS if key in values}
            for name, values in scores.items()
        }
        return SiteComparison(num_samples, means, limitation=limitation)
    ids = np.unique(groups, return_inverse=True)[1] if len(groups) else None
    bootstrap = make_bootstrap(y_true, np.empty((0, 0)), None, groups=ids)
    weights = bootstrap.weights
    replicates = {name: _replicate(p, y_true, weights, positive) for name, p in predictions.items()}
    for name, differences in residuals.items():
        replicates[name] |= bootstrap.replicate_regression(differences)
    errors = {
        name: {key: NORMAL_QUANTILE * float(v.std(ddof=1)) for key, v in values.items()}
        for name, values in replicates.items()
    }
    paired = {
        name: paired_bootstrap_errors(values, replicates[OWN])
        for name, values in replicates.items()
        if name != OWN and OWN in replicates
    }
    for half_widths in (*errors.values(), *paired.values()):  # the rule of three
        half_widths["accuracy"] = max(half_widths["accuracy"], 3 / num_samples)
    return SiteComparison(num_samples, scores, errors, paired)


def find_limitation(y_true: Int64Array, groups: Sequence[str] = ()) -> str:
    """Say why labels of shape (num_samples,), with any IDs of people, give no interval; or ""."""
    if not len(y_true):
        return "no test data"
    num_units = len(set(groups)) or len(y_true)
    num_events = len(y_true) - np.bincount(y_true).max()
    if not num_events:
        return "one class"
    if num_events < MIN_EVENTS:
        return "a class is rare"
    return "too few samples" if num_units < MIN_TEST_SAMPLES else ""


def _score(probs: FloatArray, y_true: Int64Array, positive: int) -> dict[str, float]:
    scores = asdict(compute_risk_scores(probs, y_true, positive))
    known = {name: value for name, value in scores.items() if value is not None}
    return {"accuracy": accuracy(y_true, probs.argmax(axis=1)), **known}


def _replicate(
    probs: FloatArray, y_true: Int64Array, weights: FloatArray, positive: int
) -> dict[str, Float64Array]:
    correct = (probs.argmax(axis=1) == y_true).astype(np.float64)
    replicates = replicate_risk_scores(probs, y_true, weights, positive)
    return {"accuracy": weighted_sums(correct, weights) / weights.sum(axis=0), **replicates}
