"""k-ary randomised response (Warner 1965; Kairouz et al. 2014) on the most probable label.

Proof. The party's label is kept with probability e^ε/(e^ε + k − 1), and otherwise replaced by
another one, each equally likely; whatever two labels a party may hold, the probabilities of any
output differ by a factor of at most e^ε. Answers to several rows compose, and do not average out.
Sensitivity: none needed, the bound holds for any two labels. Event: randomised response over k
labels, once a row. Unit: the whole party (any other model in its place).
"""

from __future__ import annotations

from typing import Literal, Self

import numpy as np
from pydantic import Field

from fedkd.arrays import Float64Array
from fedkd.privacy.accountant import Event, calibrate_response, keep_probability
from fedkd.privacy.keystream import Stream
from fedkd.privacy.mechanisms.base import Mechanism, require
from fedkd.scenario.base import Positive


class RandomisedResponse(Mechanism):
    """Negative baseline: randomized response on the predicted label."""

    name: Literal["randomised-response"] = "randomised-response"
    epsilon_each: Positive | None = Field(
        None, description="epsilon of one label; calibrated to the budget when absent"
    )

    unit = "party"
    protection = "noisy labels"
    plain_words = "as randomised labels"
    negative_baseline = True
    proof = "every released label is a randomised one; every label costs"
    safer_smaller = ("epsilon_each",)

    @property
    def calibrated(self) -> bool:
        """Whether the epsilon of one label is known."""
        return self.epsilon_each is not None

    def calibrate(self, rows: int, labels: int, epsilon: float, delta: float) -> Self:
        """Return the mechanism with the largest epsilon a label that keeps the budget."""
        epsilon_each = calibrate_response(rows, labels, epsilon, delta)
        return self.model_copy(update={"epsilon_each": epsilon_each})

    def event(self, rows: int, labels: int) -> Event:
        """Return what ``rows`` randomised labels cost."""
        epsilon_each = require(self.epsilon_each, "epsilon_each")
        return Event("randomised-response", epsilon_each, rows, labels=labels)

    def apply(self, probs: Float64Array, stream: Stream) -> Float64Array:
        """Return randomised labels, one-hot (rows, labels), of probabilities (rows, labels)."""
        keep = keep_probability(require(self.epsilon_each, "epsilon_each"), probs.shape[1])
        rows, labels = probs.shape
        draws = stream.uniform((rows, 2))
        top = probs.argmax(axis=1)
        other = (top + 1 + np.floor(draws[:, 1] * (labels - 1)).astype(np.int64)) % labels
        released: Float64Array = np.eye(labels)[np.where(draws[:, 0] < keep, top, other)]
        return released
