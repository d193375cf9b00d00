"""A custom client-level DP mechanism. Unlike PATE, it also applies to an existing teacher."""

from typing import Literal

import numpy as np

from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.mechanisms.base import OutputPerturbation


class NoisyLabel(OutputPerturbation):
    name: Literal["noisy-label"] = "noisy-label"

    unit = "client"
    protection = "noisy-labels"

    def event(self, num_samples, num_classes):
        return PrivacyEvent("gaussian", self.scale / 2**0.5, num_samples)

    def apply(self, probs, stream):
        noisy = probs + self.scale * stream.normal(probs.shape)
        return np.eye(probs.shape[1])[noisy.argmax(axis=1)]
