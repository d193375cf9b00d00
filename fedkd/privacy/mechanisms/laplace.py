"""Laplace noise on clipped probabilities (Dwork et al. 2006).

Proof. Two points of the simplex differ by at most 2 in absolute sum, and two within radius r of
uniform by at most 2r; Laplace noise of scale b on every entry is the Laplace mechanism.
Sensitivity: min(2, 2r) in absolute sum. Event: Laplace of b over that, once a row. Unit: the whole
client (any other model in its place): nothing finer is proved for one of its records.
"""

from __future__ import annotations

from typing import Literal

from fedkd._utils.arrays import Float64Array
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.additive_noise import AdditiveNoise


class Laplace(AdditiveNoise):
    """Negative baseline: Laplace noise of scale ``noise_scale`` on every probability."""

    name: Literal["laplace"] = "laplace"

    description = "with Laplace noise"
    negative_baseline = True
    rationale = "Laplace noise on every answer; every answer costs"
    norm_order = 1
    diameter = 2.0

    def sample_noise(self, stream: NoiseStream, shape: tuple[int, ...]) -> Float64Array:
        """Return Laplace noise of scale 1."""
        return stream.laplace(shape)

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return what ``num_samples`` noisy rows cost."""
        return PrivacyEvent("laplace", self.scale / self.sensitivity, num_samples)
