"""The Gaussian mechanism on clipped probabilities (Dwork and Roth, 2014, Appendix A).

Proof. Two probability vectors within radius r of the uniform distribution are at most min(√2, 2r)
apart in L2 norm, which bounds the sensitivity. Each prediction is one Gaussian event. The privacy
unit is the entire client; no tighter record-level guarantee is claimed.
"""

from __future__ import annotations

import math
from typing import Literal

from fedkd._utils.arrays import Float64Array
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.additive_noise import AdditiveNoise


class Gaussian(AdditiveNoise):
    """Add Gaussian noise to every predicted probability (a low-utility DP baseline)."""

    name: Literal["gaussian"] = "gaussian"

    description = "with Gaussian noise"
    negative_baseline = True
    rationale = "adds Gaussian noise to each prediction; each one consumes budget"
    norm_order = 2
    diameter = math.sqrt(2)

    def sample_noise(self, stream: NoiseStream, shape: tuple[int, ...]) -> Float64Array:
        """Sample standard normal noise."""
        return stream.normal(shape)

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return the privacy event for releasing ``num_samples`` predictions."""
        return PrivacyEvent("gaussian", self.scale / self.sensitivity, num_samples)
