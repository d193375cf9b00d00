"""Test-set confidence intervals for a single seed, using the Bayesian bootstrap."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd.metrics.calibration import NUM_BINS, PROB_FLOOR
from fedkd.metrics.intervals import CONFIDENCE_LEVEL, NORMAL_QUANTILE
from fedkd.metrics.risk import replicate_risk_scores, weighted_sums
from fedkd.metrics.scores import expected_values, get_baseline_method

NUM_RESAMPLES = 200
MAX_FLOATS = 2**25  # limits the weight matrix to 128 MiB
BOOTSTRAP_ERROR = "bootstrap_error"
PAIRED_BOOTSTRAP_ERROR = "paired_bootstrap_error"

Replicates = Mapping[str, Float64Array]


@dataclass(frozen=True)
class BayesianBootstrap:
    """Random reweightings of a test set (Rubin, Annals of Statistics 9(1), 1981).

    Unlike resampling with replacement, exponential weights never remove a class entirely.

    Attributes:
        weights: Float32 sample weights, shape (num_samples, num_resamples).
        y_true: True labels, shape (num_samples,).
        cost: Ground cost, shape (num_classes, num_classes).
        coordinates: Optional class coordinates, shape (num_classes, dim).
        num_groups: Number of groups that each share a weight, or None if no samples do.
        target: An unbinned target, shape (num_samples,), whose bins' values are ``coordinates``.
        positive: Index of the event among two classes.
    """

    weights: FloatArray
    y_true: Int64Array
    cost: Float64Array
    coordinates: Float64Array | None
    num_groups: int | None = None
    target: Float64Array | None = None
    positive: int = 1

    def replicate(self, probs: FloatArray) -> Replicates:
        """Compute each metric once per resample.

        Args:
            probs: Predictions on the test set, shape (num_samples, num_classes).

        Returns:
            Values of shape (num_resamples,) by metric name.
        """
        y_true = self.y_true
        predicted = probs.argmax(axis=1)
        correct = (predicted == y_true).astype(np.float64)
        true_weight = self._sums(y_true)
        pred_weight = self._sums(predicted)
        occurs = true_weight.any(axis=1)
        f1 = 2 * self._sums(y_true, correct)[occurs] / (true_weight + pred_weight)[occurs]
        confidence = probs.max(axis=1).astype(np.float64)
        bins = np.searchsorted(np.linspace(0, 1, NUM_BINS + 1)[1:-1], confidence, side="left")
        replicates = {
            "accuracy": self._means(correct),
            "nll": self.replicate_nll(probs),
            "w1": self._means(np.einsum("nc,nc->n", probs, self.cost[y_true])),
            "macro_f1": f1.mean(axis=0),
            "ece": np.abs(self._sums(bins, correct - confidence)).sum(axis=0) / self._totals,
        }
        if self.coordinates is not None:
            errors = np.linalg.norm(probs @ self.coordinates - self.coordinates[y_true], axis=1)
            present = true_weight.any(axis=1)
            distance = self._sums(y_true, errors)[present] / true_weight[present]
            replicates["semantic_distance"] = distance.mean(axis=0)
        if self.coordinates is not None and self.target is not None:
            residuals = expected_values(probs, self.coordinates[:, 0]) - self.target
            replicates |= self.replicate_regression(residuals)
        return replicates | replicate_risk_scores(probs, y_true, self.weights, self.positive)

    def replicate_nll(self, probs: FloatArray) -> Float64Array:
        """Compute only the NLL of :meth:`replicate`, shape (num_resamples,)."""
        likelihood = probs[np.arange(len(self.y_true)), self.y_true].astype(np.float64)
        return self._means(-np.log(np.maximum(likelihood, PROB_FLOOR)))

    def replicate_regression(self, residuals: Float64Array) -> dict[str, Float64Array]:
        """Compute the MAE and RMSE once per resample, each of shape (num_resamples,).

        Args:
            residuals: Predicted minus true values, shape (num_samples,).
        """
        return {
            "mae": self._means(np.abs(residuals)),
            "rmse": np.sqrt(self._means(np.square(residuals))),
        }

    @cached_property
    def _totals(self) -> Float64Array:
        """The total weight of each resample, shape (num_resamples,)."""
        totals: Float64Array = self._sums(np.zeros_like(self.y_true))[0]
        return totals

    def _means(self, values: Float64Array) -> Float64Array:
        """Return the weighted means of one value per sample, shape (num_resamples,)."""
        means: Float64Array = self._sums(np.zeros_like(self.y_true), values)[0] / self._totals
        return means

    def _sums(self, group: Int64Array, values: Float64Array | None = None) -> Float64Array:
        """Return the weighted sum of ``values`` per group, shape (num_groups, num_resamples)."""
        count = len(group)
        shape = (max(int(group.max()) + 1, len(self.cost)), count)
        entries = np.ones(count) if values is None else values
        members = scipy.sparse.csc_array((entries, group, np.arange(count + 1)), shape)
        return weighted_sums(members, self.weights)


def make_bootstrap(
    y_true: Int64Array,
    cost: Float64Array,
    coordinates: Float64Array | None,
    seed: int = 0,
    *,
    groups: Int64Array | None = None,
    target: Float64Array | None = None,
    positive: int = 1,
) -> BayesianBootstrap:
    """Draw bootstrap weights, which depend only on the test set size, its groups and the seed.

    Args:
        y_true: True labels, shape (num_samples,).
        cost: Ground cost for ``w1``, shape (num_classes, num_classes).
        coordinates: Optional class coordinates for ``semantic_distance``, shape (num_classes, dim).
        seed: Seed for the weights. Models scored with the same weights can be compared pairwise.
        groups: The group of each sample, shape (num_samples,). A group shares one weight (cluster
            bootstrap; Field and Welsh, JRSS B 69(3), 2007).
        target: An unbinned target, shape (num_samples,), which adds ``mae`` and ``rmse``.
        positive: Index of the event among two classes.
    """
    num_resamples = int(np.clip(MAX_FLOATS // len(y_true), 20, NUM_RESAMPLES))
    unit = None if groups is None else np.unique(groups, return_inverse=True)[1]
    num_units = len(y_true) if unit is None else int(unit.max()) + 1
    rng = np.random.default_rng(seed)
    weights = rng.standard_exponential((num_units, num_resamples), np.float32)
    if unit is not None:
        weights = weights[unit]
    return BayesianBootstrap(
        weights, y_true, cost, coordinates, None if unit is None else num_units, target, positive
    )


def compute_bootstrap_errors(
    predictions: Mapping[str, FloatArray], methods: list[str], bootstrap: BayesianBootstrap
) -> dict[str, dict[str, Any]]:
    """Compute the half-widths of the 95% test-set confidence intervals of each model's metrics.

    Args:
        predictions: Probabilities by model name, each of shape (num_samples, num_classes).
        methods: Method names, from which :func:`get_baseline_method` picks the baseline.
        bootstrap: The reweighted test set.

    Returns:
        For each model, the half-widths for its metrics (``BOOTSTRAP_ERROR``) and for their paired
        differences from the baseline (``PAIRED_BOOTSTRAP_ERROR``).
    """
    baseline_name = get_baseline_method(methods)
    baseline = bootstrap.replicate(predictions[baseline_name])
    errors = {}
    for name, probs in predictions.items():
        replicates = baseline if name == baseline_name else bootstrap.replicate(probs)
        errors[name] = {
            BOOTSTRAP_ERROR: _unpaired_errors(
                replicates, bootstrap.num_groups or len(bootstrap.y_true)
            ),
            PAIRED_BOOTSTRAP_ERROR: paired_bootstrap_errors(replicates, baseline),
        }
    return errors


def gain_over_constant(probs: FloatArray, bootstrap: BayesianBootstrap) -> tuple[float, float]:
    """Compare a model with the best constant prediction for the test set, by a proper score.

    The score is the NLL, or the RMSE of a continuous target. Unlike accuracy, it rewards a model
    that finds a rare class without ever making it the most probable one.

    Args:
        probs: Predictions on the test set, shape (num_samples, num_classes).
        bootstrap: The reweighted test set.

    Returns:
        The constant's loss minus the model's, and the half-width of its 95% confidence interval.

    Example:
        >>> y_true = np.repeat([0, 1], [190, 10])
        >>> probs = np.array([[0.99, 0.01], [0.6, 0.4]])[y_true]
        >>> gain, error = gain_over_constant(probs, make_bootstrap(y_true, 1 - np.eye(2), None))
        >>> gain > error
        True
    """
    target = bootstrap.target
    if target is not None and bootstrap.coordinates is not None:
        constant = bootstrap.replicate_regression(target.mean() - target)["rmse"]
        gains = constant - bootstrap.replicate(probs)["rmse"]
    else:
        frequencies = np.bincount(bootstrap.y_true, minlength=probs.shape[1]) / len(probs)
        constant = bootstrap.replicate_nll(np.broadcast_to(frequencies, probs.shape))
        gains = constant - bootstrap.replicate_nll(probs)
    return float(gains.mean()), _half_width(gains)


def paired_bootstrap_errors(values: Replicates, baseline: Replicates) -> dict[str, float]:
    """Return the 95% interval half-width of each metric's paired difference from a baseline."""
    shared = [metric for metric in values if metric in baseline]
    return {metric: _half_width(values[metric] - baseline[metric]) for metric in shared}


def _unpaired_errors(replicates: Replicates, num_samples: int) -> dict[str, float]:
    """Return each metric's confidence interval half-width (only accuracy and F1 if n = 1).

    The bootstrap gives zero width if there are no errors, so accuracy and F1 are floored by the
    rule of three, 1 − 0.05^(1/n) ≈ 3/n (Hanley and Lippman-Hand, JAMA 249(13), 1983).
    """
    floor = 1 - (1 - CONFIDENCE_LEVEL) ** (1 / num_samples)
    floors = {"accuracy": floor, "macro_f1": floor}
    return {
        metric: max(_half_width(values), floors.get(metric, 0.0))
        for metric, values in replicates.items()
        if num_samples > 1 or metric in floors
    }


def _half_width(replicates: Float64Array) -> float:
    return NORMAL_QUANTILE * float(replicates.std(ddof=1))
