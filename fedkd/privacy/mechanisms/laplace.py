"""The Laplace mechanism on clipped probabilities (Dwork et al., 2006).

Proof. Two probability vectors within radius r of the uniform distribution are at most min(2, 2r)
apart in L1 norm, which bounds the sensitivity. Each prediction is one Laplace event. The privacy
unit is the entire client; no tighter record-level guarantee is claimed.
"""

from __future__ import annotations

from typing import Literal

from fedkd._utils.arrays import Float64Array
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.additive_noise import AdditiveNoise


class Laplace(AdditiveNoise):
    """Add Laplace noise to every predicted probability (a low-utility DP baseline)."""

    name: Literal["laplace"] = "laplace"

    description = "with Laplace noise"
    negative_baseline = True
    rationale = "adds Laplace noise to each prediction; each one consumes budget"
    norm_order = 1
    diameter = 2.0

    def sample_noise(self, stream: NoiseStream, shape: tuple[int, ...]) -> Float64Array:
        """Sample Laplace noise with scale 1."""
        return stream.laplace(shape)

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return the privacy event for releasing ``num_samples`` predictions."""
        return PrivacyEvent("laplace", self.scale / self.sensitivity, num_samples)
