"""k-ary randomized response on the predicted class (Warner, 1965; Kairouz et al., 2014).

Proof. The predicted class is kept with probability e^ε/(e^ε + k − 1) and otherwise replaced by a
uniformly random other class. For any two inputs, the probabilities of an output differ by a factor
of at most e^ε. Privacy cost composes over samples. The privacy unit is the entire client.
"""

from __future__ import annotations

from typing import Literal, Self

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd.privacy.accountant import PrivacyEvent, keep_probability
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.base import Mechanism, require_calibrated
from fedkd.scenario.base import PositiveFloat


class RandomizedResponse(Mechanism):
    """Apply randomized response to the predicted class (a low-utility DP baseline)."""

    name: Literal["randomized-response"] = "randomized-response"
    epsilon_per_query: PositiveFloat | None = Field(
        None, description="Epsilon per released label. If unset, calibrated to the total budget."
    )

    unit = "client"
    protection = "noisy-labels"
    description = "as randomized labels"
    negative_baseline = True
    rationale = "applies randomized response to each label; each one consumes budget"
    stricter_if_smaller = ("epsilon_per_query",)

    @property
    def is_calibrated(self) -> bool:
        """Whether ``epsilon_per_query`` is set."""
        return self.epsilon_per_query is not None

    def with_noise(self, noise: float) -> Self:
        """Return a copy with a per-query epsilon of ``1 / noise``, unless one is set."""
        return self.model_copy(update={"epsilon_per_query": self.epsilon_per_query or 1 / noise})

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return the privacy event for releasing ``num_samples`` randomized labels."""
        epsilon = require_calibrated(self.epsilon_per_query, "epsilon_per_query")
        return PrivacyEvent("randomized-response", epsilon, num_samples, labels=num_classes)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return one-hot randomized labels, shape (num_samples, num_classes)."""
        num_samples, num_classes = probs.shape
        keep = keep_probability(self.event(num_samples, num_classes).noise, num_classes)
        draws = stream.uniform((num_samples, 2))
        top = probs.argmax(axis=1)
        other = (top + 1 + np.floor(draws[:, 1] * (num_classes - 1)).astype(np.int64)) % num_classes
        released: Float64Array = np.eye(num_classes)[np.where(draws[:, 0] < keep, top, other)]
        return released
