"""Compare a site's own model with other models on that site's test data."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import TypedDict

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array, FloatArray, Int64Array
from fedkd.metrics.bootstrap import make_bootstrap, paired_bootstrap_errors
from fedkd.metrics.intervals import NORMAL_QUANTILE
from fedkd.metrics.risk import (
    compute_risk_scores,
    replicate_risk_scores,
    squared_errors,
    weighted_sums,
)
from fedkd.metrics.scores import REGRESSION_METRICS, accuracy, expected_values, regression_scores

OWN = "own"
STUDENT = "student"
PERSONALIZED = "personalized"
RESTRICTED = "restricted"  # the student, if it may only answer with the site's own classes
# The limitations of a site whose own model is no measure of its gain.
UNFAIR_TEST_SET = "only upper bounds"
UNSCORED_TEACHER = "teacher not scored"
WRONG_ORDER = "wrong class order"
MIN_EVENTS = 5  # samples outside the largest class
MIN_TEST_SAMPLES = 20  # or groups
CALIBRATED_RATIOS = (0.8, 1.25)  # of expected over observed counts
_MEANS = ("accuracy", "brier", *REGRESSION_METRICS)  # the metrics that any test set determines

ByModel = Mapping[str, Mapping[str, float]]


class CountError(TypedDict):
    """A class whose count at a site differs from the sum of its predicted probabilities.

    Attributes:
        label: Index of the class.
        expected: Its mean predicted probability.
        observed: Its frequency.
        p_value: Two-sided, and Bonferroni-corrected for the classes but not for the sites.
    """

    label: int
    expected: float
    observed: float
    p_value: float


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
        count_errors: The result of :func:`find_count_error` for each model.
        clear_losses: Without intervals, the metrics in which a model still clearly loses.
    """

    num_samples: int
    scores: ByModel = field(default_factory=dict)
    errors: ByModel = field(default_factory=dict)
    paired_errors: ByModel = field(default_factory=dict)
    limitation: str = ""
    count_errors: Mapping[str, CountError | None] = field(default_factory=dict)
    clear_losses: Mapping[str, Sequence[str]] = field(default_factory=dict)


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
    counts = {
        name: find_count_error(probs, y_true, positive=positive, groups=groups)
        for name, probs in predictions.items()
    }
    limitation = find_limitation(y_true, groups)
    if limitation:
        means = {
            name: {key: values[key] for key in _MEANS if key in values}
            for name, values in scores.items()
        }
        losses = {name: _sample_losses(probs, y_true) for name, probs in predictions.items()}
        for name, differences in residuals.items():
            losses[name]["mae"] = np.abs(differences) / np.ptp(bin_values)
        clear = {
            name: [key for key in values if _is_clear_loss(values[key] - losses[OWN][key], groups)]
            for name, values in losses.items()
            if OWN in losses
        }
        return SiteComparison(
            num_samples, means, limitation=limitation, count_errors=counts, clear_losses=clear
        )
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
    return SiteComparison(num_samples, scores, errors, paired, count_errors=counts)


def compare_hits(hits: Mapping[str, BoolArray], groups: Int64Array) -> SiteComparison:
    """Compare models' accuracies on any samples, with intervals that allow for their groups.

    Args:
        hits: Whether each model is right, shape (num_samples,). Differences are taken from the
            model "own", if there is one.
        groups: The number of each sample's person, of the same shape.

    Example:
        >>> compare_hits({"own": np.arange(40) < 10}, np.arange(40)).scores
        {'own': {'accuracy': 0.25}}
    """
    num_samples = len(groups)
    if not num_samples:
        return SiteComparison(0, limitation="no test data")
    scores = {name: {"accuracy": float(values.mean())} for name, values in hits.items()}
    people, index = np.unique(groups, return_inverse=True)
    if len(people) < MIN_TEST_SAMPLES:
        return SiteComparison(num_samples, scores, limitation="too few samples")

    def half_width(values: Float64Array) -> dict[str, float]:
        residuals = np.bincount(index, values - values.mean())
        error = NORMAL_QUANTILE * float(np.linalg.norm(residuals))
        return {"accuracy": max(error, 3) / num_samples}  # the rule of three

    values = {name: own.astype(np.float64) for name, own in hits.items()}
    errors = {name: half_width(own) for name, own in values.items()}
    others = values.keys() - {OWN} if OWN in values else set()
    paired = {name: half_width(values[name] - values[OWN]) for name in sorted(others)}
    return SiteComparison(num_samples, scores, errors, paired)


def restrict(probs: FloatArray, classes: BoolArray) -> Float64Array:
    """Condition probabilities, shape (num_samples, num_classes), on the marked classes.

    Example:
        >>> restrict(np.array([[0.1, 0.3, 0.6]]), np.array([True, True, False])).round(2).tolist()
        [[0.25, 0.75, 0.0]]
    """
    kept = probs.astype(np.float64).clip(np.finfo(np.float64).tiny) * classes
    return np.asarray(kept / kept.sum(axis=1, keepdims=True))


def find_count_error(
    probs: FloatArray, y_true: Int64Array, *, positive: int = 1, groups: Sequence[str] = ()
) -> CountError | None:
    """Test a site's observed class counts against those that a model expects.

    The binomial test needs no events, and is conservative if the samples' probabilities differ
    (Hoeffding, 1956). It assumes the worst about people: that all their samples have one label.

    Args:
        probs: Class probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        positive: Index of the class to report, among two.
        groups: The ID of each sample's person, if any.

    Returns:
        The most significant class outside ``CALIBRATED_RATIOS``, or None if there is none.

    Example:
        >>> find_count_error(np.full((5, 2), 0.5), np.zeros(5, int))
        {'label': 1, 'expected': 0.5, 'observed': 0.0, 'p_value': 0.0625}
    """
    num_classes = probs.shape[1]
    expected = probs.mean(axis=0, dtype=np.float64).clip(0, 1)
    observed = np.bincount(y_true, minlength=num_classes) / len(y_true)
    low, high = CALIBRATED_RATIOS
    candidates = np.flatnonzero((expected < low * observed) | (expected > high * observed))
    if not len(candidates):
        return None
    size = _effective_size(len(y_true), groups)
    # Too few samples of a class are too many of the others, so one tail serves for both.
    is_excess = observed > expected
    counts = size * np.where(is_excess, observed, 1 - observed)
    tails = scipy.special.betainc(
        counts, size - counts + 1, np.where(is_excess, expected, 1 - expected)
    )
    worst = int(candidates[tails[candidates].argmin()])
    label = positive if num_classes == 2 else worst
    num_tests = 1 if num_classes == 2 else num_classes
    return CountError(
        label=label,
        expected=float(expected[label]),
        observed=float(observed[label]),
        p_value=min(1.0, 2 * num_tests * float(tails[worst])),
    )


def count_errors_by_site(
    probs: FloatArray, truth: Mapping[str, AnyArray], names: Sequence[str], positive: int
) -> dict[str, CountError | None]:
    """Apply :func:`find_count_error` to each site that has test samples.

    Args:
        probs: Class probabilities, shape (num_samples, num_classes).
        truth: The labels as "test", the "client" and any "groups", each of shape (num_samples,).
        names: The name of each client.
        positive: Index of the class to report, among two.
    """
    errors = {}
    for index, name in enumerate(names):
        rows = truth["client"] == index
        if rows.any():
            groups = truth["groups"][rows].tolist() if "groups" in truth else ()
            y_true = truth["test"][rows].astype(np.int64)
            errors[name] = find_count_error(probs[rows], y_true, positive=positive, groups=groups)
    return errors


def find_limitation(y_true: Int64Array, groups: Sequence[str] = ()) -> str:
    """Say why labels of shape (num_samples,), with any IDs of people, give no interval; or ""."""
    if not len(y_true):
        return "no test data"
    num_units = len(set(groups)) or len(y_true)
    num_events = len(y_true) - np.bincount(y_true).max()
    if not num_events:
        return "one class"
    if num_units < MIN_TEST_SAMPLES:
        return "too few samples"
    return "a class is rare" if num_events < MIN_EVENTS else ""


def _effective_size(num_samples: int, groups: Sequence[str]) -> float:
    """Return Kish's effective sample size, if each person's samples are perfectly correlated."""
    _, sizes = np.unique(groups, return_counts=True)
    return float(num_samples**2 / np.square(sizes).sum()) if len(sizes) else num_samples


def _sample_losses(probs: FloatArray, y_true: Int64Array) -> dict[str, Float64Array]:
    """Return losses in [0, 1] by the metric that they determine, each of shape (num_samples,)."""
    losses = {"accuracy": (probs.argmax(axis=1) != y_true).astype(np.float64)}
    if probs.shape[1] == 2:
        losses["brier"] = squared_errors(probs, y_true)
    return losses


def _is_clear_loss(excess: Float64Array, groups: Sequence[str]) -> bool:
    """Return whether excess losses in [-1, 1], shape (num_samples,), have a positive mean.

    By the rule of three, 3 / n of a population may be unlike all n samples, such as the events of
    a site that has seen none. The loss must remain if all of these favor the model.
    """
    size = _effective_size(len(excess), groups)
    return bool(excess.mean() > NORMAL_QUANTILE * excess.std() / size**0.5 + 3 / size)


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
