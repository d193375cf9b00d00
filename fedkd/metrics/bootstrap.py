"""How far scores would move with other test rows: the Bayesian bootstrap, within one seed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy import sparse

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd.metrics.calibration import NUM_BINS, PROB_FLOOR
from fedkd.metrics.intervals import CONFIDENCE_LEVEL, NORMAL_QUANTILE
from fedkd.metrics.scores import get_baseline_method

NUM_RESAMPLES = 200
MAX_FLOATS = 2**25  # weights of all draws, 128 MiB
BOOTSTRAP_ERROR, PAIRED_BOOTSTRAP_ERROR = "bootstrap_error", "paired_row_error"

Replicates = Mapping[str, Float64Array]


@dataclass(frozen=True)
class BayesianBootstrap:
    """Test rows with random weights, one set a draw.

    Weights are exponential (Rubin, Annals of Statistics 9(1), 1981): as with rows drawn anew, but
    no label ever loses all of its rows.

    Attributes:
        weights: (rows, draws) float32.
        y_true: true labels, (rows,).
        cost: ground cost, (labels, labels).
        coordinates: a point for each label, (labels, d), or None.
    """

    weights: FloatArray
    y_true: Int64Array
    cost: Float64Array
    coordinates: Float64Array | None

    def replicate(self, probs: FloatArray) -> Replicates:
        """Return every measure of :class:`~fedkd.metrics.scores.Scores` under each draw, (draws,).

        Args:
            probs: predicted probabilities, (rows, labels).
        """
        rows, truth = np.arange(len(self.y_true)), self.y_true
        predicted, likelihood = probs.argmax(axis=1), probs[rows, truth].astype(np.float64)
        correct = (predicted == truth).astype(np.float64)
        total = self._sums(np.zeros_like(truth))[0]
        in_truth, in_prediction = self._sums(truth), self._sums(predicted)
        occurs = (in_truth + in_prediction).any(axis=1)
        f1 = 2 * self._sums(truth, correct)[occurs] / (in_truth + in_prediction)[occurs]
        confidence = probs.max(axis=1).astype(np.float64)
        bins = np.searchsorted(np.linspace(0, 1, NUM_BINS + 1)[1:-1], confidence, side="left")
        means = {
            "accuracy": correct,
            "nll": -np.log(np.maximum(likelihood, PROB_FLOOR)),
            "w1": np.einsum("nc,cn->n", probs, self.cost[:, truth]),
        }
        everything = np.zeros_like(truth)
        replicates = {name: self._sums(everything, v)[0] / total for name, v in means.items()}
        replicates["macro_f1"] = f1.mean(axis=0)
        replicates["ece"] = np.abs(self._sums(bins, correct - confidence)).sum(axis=0) / total
        if self.coordinates is not None:
            away = np.linalg.norm(probs @ self.coordinates - self.coordinates[truth], axis=1)
            present = in_truth.any(axis=1)
            distance = self._sums(truth, away)[present] / in_truth[present]
            replicates["semantic_distance"] = distance.mean(axis=0)
        return replicates

    def _sums(self, group: Int64Array, values: Float64Array | None = None) -> Float64Array:
        """Return Σ weight · value over each group's rows, (groups, draws); values are (rows,)."""
        count = len(group)
        shape = (max(int(group.max()) + 1, len(self.cost)), count)
        entries = np.ones(count) if values is None else values
        sums: Float64Array = (
            sparse.csr_array((entries, (group, np.arange(count))), shape) @ self.weights
        )
        return sums


def make_bootstrap(
    y_true: Int64Array, cost: Float64Array, coordinates: Float64Array | None, seed: int = 0
) -> BayesianBootstrap:
    """Draw weights for the test rows; the same rows and seed get the same ones."""
    draws = int(np.clip(MAX_FLOATS // len(y_true), 20, NUM_RESAMPLES))
    weights = np.random.default_rng(seed).standard_exponential((len(y_true), draws), np.float32)
    return BayesianBootstrap(weights, y_true, cost, coordinates)


def compute_bootstrap_errors(
    predictions: Mapping[str, FloatArray], methods: list[str], bootstrap: BayesianBootstrap
) -> dict[str, dict[str, Any]]:
    """Return by row what ``result.json`` says of the sampling of test rows.

    Half widths of 95 % intervals by measure: "bootstrap_error" of the measure itself, "paired_row_error"
    of its difference from the baseline on the same rows.

    Args:
        predictions: probabilities (rows, labels) of methods and references, by name.
        methods: names of the methods, in order; they decide which is the baseline.
        bootstrap: the test rows.
    """
    against = bootstrap.replicate(predictions[get_baseline_method(methods)])
    errors = {}
    for name, probs in predictions.items():
        own = bootstrap.replicate(probs)
        errors[name] = {
            BOOTSTRAP_ERROR: _own_errors(own, len(bootstrap.y_true)),
            PAIRED_BOOTSTRAP_ERROR: paired_bootstrap_errors(own, against),
        }
    return errors


def paired_bootstrap_errors(values: Replicates, baseline: Replicates) -> dict[str, float]:
    """Return the half width of the 95 % interval of each measure's difference on the same rows."""
    return {measure: _half_width(values[measure] - baseline[measure]) for measure in values}


def _own_errors(replicates: Replicates, num_samples: int) -> dict[str, float]:
    """Return the half width of each measure's interval; a single row tells of shares alone.

    No bootstrap draws a mistake that no row has. Yet n right answers in a row are no surprise (5 %)
    where a share of 1 − 0.05^(1/n) is answered wrongly, about 3/n (Hanley and Lippman-Hand, JAMA
    249(13), 1983): accuracy and F1 are never surer than that.
    """
    unseen = 1 - (1 - CONFIDENCE_LEVEL) ** (1 / num_samples)
    least = {"accuracy": unseen, "macro_f1": unseen}
    return {
        measure: max(_half_width(values), least.get(measure, 0.0))
        for measure, values in replicates.items()
        if num_samples > 1 or measure in least
    }


def _half_width(replicates: Float64Array) -> float:
    return NORMAL_QUANTILE * float(replicates.std(ddof=1))
