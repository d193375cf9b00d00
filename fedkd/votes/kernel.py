"""The server's kernel model for votes on queries: its features, its start and its soft labels."""

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, FloatArray, softmax
from fedkd.generators.base import evenly_spaced
from fedkd.votes.descent import Descent, Regression, clipping_bias

if TYPE_CHECKING:
    from fedkd.votes.query_weights import QueryWeights

# At this ratio of the mean class size to the whole budget's noise, the logits keep 1 / √2 of their
# distance from the prior. It was chosen from three values, on small tables.
RELIABLE_SIGNAL_RATIO = 10.0
MAX_CALIBRATION_QUERIES = 2000
MAX_FITTED_QUERIES = 10_000  # for the start. Any further ones are only labeled.
MIN_PROBABILITY = 1e-6
_START_RIDGE = 0.1


class Kernel(NamedTuple):
    """The records' ``weights``, and the ``regression`` on evenly spaced queries' features."""

    weights: QueryWeights
    regression: Regression

    @classmethod
    def fit(
        cls, queries: Any, size: int, ridge: float, column_weights: Float64Array | None = None
    ) -> Kernel:
        """Build the weights as a client does, with the arguments of ``query_weights``."""
        from fedkd.votes.query_weights import query_weights  # noqa: PLC0415  # imports PyTorch

        weights = query_weights(queries, size, ridge=ridge, column_weights=column_weights)
        return cls(weights, Regression.on(np.vstack(list(weights.features(cls.thin(queries))))))

    @staticmethod
    def thin(rows: Any) -> Any:
        """Select those of the queries, or of their labels, that have :attr:`features`."""
        return rows[evenly_spaced(len(rows), MAX_FITTED_QUERIES)]

    @property
    def features(self) -> Float64Array:
        """The features of the evenly spaced queries, shape (count, rank)."""
        return self.regression.features

    @property
    def calibrating(self) -> Float64Array:
        """The features with which the descent calibrates."""
        return self.features[evenly_spaced(len(self.features), MAX_CALIBRATION_QUERIES)]

    def start(self, probs: FloatArray, log_prior: Float64Array, weight: float) -> Float64Array:
        """Return starting coefficients, shape (rank, num_classes), that imitate a classifier.

        This is a ridge regression of its logits on the queries' features. The logits are first
        shrunk toward the class prior, because a few damped steps could not unlearn all their noise.

        Args:
            probs: The classifier's probabilities, shape (num_queries, num_classes).
            log_prior: The logarithms of the class frequencies, shape (num_classes,).
            weight: The fraction that the logits keep. It is the signal-to-noise ratio of the
                classifier's statistics, relative to what the whole budget would give.
        """
        logits = weight * np.log(self.thin(probs).clip(MIN_PROBABILITY)) + (1 - weight) * log_prior
        logits -= clipping_bias(log_prior)
        logits -= logits.mean(axis=1, keepdims=True)
        return self.regression.solve(self.features.T @ logits, _START_RIDGE)

    def take_over(self, descent: Descent, old: Kernel) -> Descent:
        """Move a descent to this kernel from the ``old`` one, which has the same queries."""
        moved = descent.change_features(old.regression, self.regression)
        return replace(moved, features=self.calibrating)

    def soft_labels(self, queries: Any, descent: Descent, trust: float) -> Float32Array:
        """Label all queries, shape (num_queries, num_classes), given the votes' ``reliability``."""
        coefficients = descent.average()
        is_thinned = len(self.features) < len(queries)
        blocks = self.weights.features(queries) if is_thinned else [self.features]
        logits = np.vstack([block @ coefficients for block in blocks])
        logits = trust * (logits + clipping_bias(logits)) + (1 - trust) * descent.log_prior
        return softmax(logits).astype(np.float32)


def balance(prior: FloatArray) -> float:
    """Return the labels' variance relative to that of equal classes, given their frequencies.

    The schedule has to assume equal classes. The statistics then show if a rare outcome leaves less
    signal than that, and the server can still take smaller steps.

    Example:
        >>> [round(balance(np.array(prior)), 2) for prior in ([0.5, 0.5], [0.95, 0.05])]
        [1.0, 0.19]
    """
    return float((1 - prior @ prior) * len(prior) / max(len(prior) - 1, 1))


def reliability(class_size: float, noise: float) -> float:
    """Return the fraction of their distance from the class prior that the final logits keep.

    The descent scales its steps by the noise, so pure noise would move a logit by about 1.

    Args:
        class_size: The mean number of records in a class.
        noise: The standard deviation of the noise in one sum with the whole budget.

    Example:
        >>> [round(reliability(size, noise=10), 2) for size in (20, 100, 1000)]
        [0.2, 0.71, 1.0]
    """
    return class_size / (math.hypot(class_size, RELIABLE_SIGNAL_RATIO * noise) or 1)
