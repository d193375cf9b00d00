"""Fit scikit-learn's ensembles on soft labels, keeping the rows of each sample together.

A soft label is one weighted row per class. An estimator that resamples rows would see a random hard
label instead, and one that holds out rows would validate on samples that it trains on. So its own
sampling is switched off here, and repeated with whole samples.
"""

import math
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
from sklearn import ensemble
from sklearn.metrics import log_loss

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array, Int64Array

AUTO_EARLY_STOPPING_SAMPLES = 10_000  # above which scikit-learn's `early_stopping="auto"` is on


@dataclass(frozen=True)
class WeightedRows:
    """One row per sample and class.

    Attributes:
        features: Encoded inputs, shape (num_rows, num_features).
        label: Class indices, shape (num_rows,).
        weight: The probability of that class, shape (num_rows,).
        sample: The index of each row's sample, from 0 to ``num_samples - 1``, shape (num_rows,).
    """

    features: AnyArray
    label: Int64Array
    weight: Float64Array
    sample: Int64Array

    @property
    def num_samples(self) -> int:
        """Number of distinct samples."""
        return int(self.sample.max()) + 1

    def select(self, mask: BoolArray) -> WeightedRows:
        """Return the rows of a mask of shape (num_rows,), with their samples renumbered."""
        sample = np.unique(self.sample[mask], return_inverse=True)[1]
        return WeightedRows(self.features[mask], self.label[mask], self.weight[mask], sample)

    def split(self, size: float, rng: np.random.Generator) -> tuple[WeightedRows, WeightedRows]:
        """Return training and validation rows, holding out a count or a fraction of the samples."""
        count = size if isinstance(size, int) else math.ceil(size * self.num_samples)
        is_held_out = rng.permutation(self.num_samples) < count
        # The estimator must see every class, so one sample of each stays in the training set.
        is_held_out[self.sample[np.unique(self.label, return_index=True)[1]]] = False
        mask = is_held_out[self.sample]
        return self.select(~mask), self.select(mask)


def fit_weighted_rows(estimator: Any, rows: WeightedRows) -> None:
    """Fit a classifier in place. Whatever it resamples or holds out are whole samples."""
    has_soft_labels = rows.num_samples < len(rows.label)
    if has_soft_labels and getattr(estimator, "bootstrap", False):
        _fit_forest(estimator, rows)
    elif has_soft_labels and isinstance(estimator, ensemble.GradientBoostingClassifier):
        _fit_boosting(estimator, rows)
    elif has_soft_labels and isinstance(estimator, ensemble.HistGradientBoostingClassifier):
        _fit_histogram_boosting(estimator, rows)
    else:
        estimator.fit(rows.features, rows.label, sample_weight=rows.weight)


def _fit_forest(forest: Any, rows: WeightedRows) -> None:
    """Add one tree at a time, with a bootstrap sample's counts as weights."""
    rng = np.random.default_rng(forest.random_state)
    num_trees = forest.n_estimators
    size = forest.max_samples or 1.0
    num_draws = size if isinstance(size, int) else max(1, int(size * rows.num_samples))
    fixed = {"bootstrap": False, "max_samples": None, "oob_score": False, "warm_start": True}
    with _override(forest, fixed), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "class_weight presets")  # Every tree has the same rows.
        for count in range(1, num_trees + 1):
            draws = rng.integers(rows.num_samples, size=num_draws)
            weight = rows.weight * np.bincount(draws, minlength=rows.num_samples)[rows.sample]
            forest.n_estimators = count
            forest.fit(rows.features, rows.label, sample_weight=weight)


def _fit_boosting(boosting: Any, rows: WeightedRows) -> None:
    """Add one stage at a time if there is a ``subsample`` to draw or a validation loss to watch."""
    subsample = boosting.subsample
    patience = boosting.n_iter_no_change
    if subsample == 1 and patience is None:
        boosting.fit(rows.features, rows.label, sample_weight=rows.weight)
        return
    rng = np.random.default_rng(boosting.random_state)
    val = None
    if patience is not None:
        rows, val = rows.split(boosting.validation_fraction, rng)
    losses: list[float] = []
    fixed = {"subsample": 1.0, "n_iter_no_change": None, "warm_start": True}
    with _override(boosting, fixed):
        for count in range(1, boosting.n_estimators + 1):
            is_drawn = rng.permutation(rows.num_samples) < subsample * rows.num_samples
            weight = rows.weight * is_drawn[rows.sample]
            boosting.n_estimators = count
            boosting.fit(rows.features, rows.label, sample_weight=weight)
            if val is None:
                continue
            probs = boosting.predict_proba(val.features)
            loss = log_loss(val.label, probs, sample_weight=val.weight, labels=boosting.classes_)
            # scikit-learn's rule: go on while the loss beats any of the last few by `tol`.
            if len(losses) >= patience and loss + boosting.tol >= max(losses[-patience:]):
                break
            losses.append(loss)


def _fit_histogram_boosting(boosting: Any, rows: WeightedRows) -> None:
    """Pass a validation set of whole samples, if early stopping needs one."""
    stops_early = boosting.early_stopping
    if stops_early == "auto":
        stops_early = rows.num_samples > AUTO_EARLY_STOPPING_SAMPLES
    validation = {}
    if stops_early and boosting.validation_fraction is not None:
        rng = np.random.default_rng(boosting.random_state)
        rows, val = rows.split(boosting.validation_fraction, rng)
        validation = {"X_val": val.features, "y_val": val.label, "sample_weight_val": val.weight}
    with _override(boosting, {"early_stopping": stops_early}):
        boosting.fit(rows.features, rows.label, sample_weight=rows.weight, **validation)


@contextmanager
def _override(estimator: Any, params: dict[str, Any]) -> Iterator[None]:
    """Set some hyperparameters for a fit, and afterwards restore all that the user chose."""
    original = estimator.get_params(deep=False)
    estimator.set_params(**params)
    yield
    estimator.set_params(**original)
