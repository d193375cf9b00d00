"""Gaussian noise on clipped probabilities (Dwork and Roth 2014, Appendix A).

Proof. Two points of the simplex lie at most √2 apart, and two within radius r of uniform at most
2r; noise of deviation s on every entry is the Gaussian mechanism.
Sensitivity: min(√2, 2r) in Euclidean norm. Event: Gaussian of s over that, once a row. Unit: the
whole client (any other model in its place): nothing finer is proved for one of its records.
"""

from __future__ import annotations

import math
from typing import Literal

from fedkd._utils.arrays import Float64Array
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.additive_noise import AdditiveNoise


class Gaussian(AdditiveNoise):
    """Negative baseline: Gaussian noise of standard deviation ``noise_scale`` on every probability."""

    name: Literal["gaussian"] = "gaussian"

    description = "with Gaussian noise"
    negative_baseline = True
    rationale = "Gaussian noise on every answer; every answer costs"
    norm_order = 2
    diameter = math.sqrt(2)

    def sample_noise(self, stream: NoiseStream, shape: tuple[int, ...]) -> Float64Array:
        """Return normal noise of deviation 1."""
        return stream.normal(shape)

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return what ``num_samples`` noisy rows cost."""
        return PrivacyEvent("gaussian", self.scale / self.sensitivity, num_samples)
