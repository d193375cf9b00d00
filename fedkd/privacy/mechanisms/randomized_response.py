"""k-ary randomized response (Warner 1965; Kairouz et al. 2014) on the most probable label.

Proof. The client's label is kept with probability e^ε/(e^ε + k − 1), and otherwise replaced by
another one, each equally likely; whatever two labels a client may hold, the probabilities of any
output differ by a factor of at most e^ε. Answers to several rows compose, and do not average out.
Sensitivity: none needed, the bound holds for any two labels. Event: randomized response over k
labels, once a row. Unit: the whole client (any other model in its place).
"""

from __future__ import annotations

from typing import Literal, Self

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd.privacy.accountant import PrivacyEvent, calibrate_randomized_response, keep_probability
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.base import Mechanism, require_calibrated
from fedkd.scenario.base import PositiveFloat


class RandomizedResponse(Mechanism):
    """Negative baseline: randomized response on the predicted label."""

    name: Literal["randomized-response"] = "randomized-response"
    epsilon_per_query: PositiveFloat | None = Field(
        None, description="epsilon of one label; calibrated to the budget when absent"
    )

    unit = "client"
    protection = "noisy-labels"
    description = "as randomized labels"
    negative_baseline = True
    rationale = "every released label is a randomized one; every label costs"
    stricter_if_smaller = ("epsilon_per_query",)

    @property
    def is_calibrated(self) -> bool:
        """Whether the epsilon of one label is known."""
        return self.epsilon_per_query is not None

    def calibrate(self, num_samples: int, num_classes: int, epsilon: float, delta: float) -> Self:
        """Return the mechanism with the largest epsilon a label that keeps the budget."""
        epsilon_per_query = calibrate_randomized_response(num_samples, num_classes, epsilon, delta)
        return self.model_copy(update={"epsilon_per_query": epsilon_per_query})

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return what ``num_samples`` randomized labels cost."""
        epsilon_per_query = require_calibrated(self.epsilon_per_query, "epsilon_per_query")
        return PrivacyEvent(
            "randomized-response", epsilon_per_query, num_samples, labels=num_classes
        )

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return randomized labels, one-hot (rows, labels), of probabilities (rows, labels)."""
        keep = keep_probability(
            require_calibrated(self.epsilon_per_query, "epsilon_per_query"), probs.shape[1]
        )
        rows, labels = probs.shape
        draws = stream.uniform((rows, 2))
        top = probs.argmax(axis=1)
        other = (top + 1 + np.floor(draws[:, 1] * (labels - 1)).astype(np.int64)) % labels
        released: Float64Array = np.eye(labels)[np.where(draws[:, 0] < keep, top, other)]
        return released
