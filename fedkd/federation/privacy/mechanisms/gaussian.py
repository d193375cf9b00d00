"""Noisy per-class sums of frozen features, released in place of a teacher's predictions.

Proof. The integer sums have a fixed L2 sensitivity (see ``class_sums``),
and every value gets discrete Gaussian noise, also for absent classes. This is one Gaussian event.
"""

from __future__ import annotations

from typing import ClassVar, Literal

from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd.config import PositiveFloat
from fedkd.errors import PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.keystream import NoiseStream, check_stddev
from fedkd.federation.privacy.mechanisms.base import Mechanism, PrivacyUnit
from fedkd.federation.privacy.prototypes import SENSITIVITY


class Prototypes(Mechanism):
    """Release noisy class sums of the teacher model's frozen features, with record-level DP."""

    name: str = "prototypes"
    noise_multiplier: PositiveFloat | None = Field(
        None, description="Noise on the class sums. If unset, it is calibrated to epsilon."
    )

    unit: ClassVar[PrivacyUnit | None] = "record"
    protection = "noisy-sums"
    description = "with discrete Gaussian noise"
    rationale = "releases noisy class sums of frozen features once; no teacher is trained"
    noise_setting = "noise_multiplier"

    def noise_share(self, num_honest: int = 1) -> NoiseShare:
        """Return the noise that each client adds to a sum with ``num_honest`` honest clients."""
        check_stddev(self.scale * SENSITIVITY)
        return NoiseShare(self.scale, SENSITIVITY, num_honest)

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return the privacy event of releasing the sums ``num_samples`` times."""
        return PrivacyEvent("gaussian", self.noise_share().noise_multiplier, num_samples)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Refuse, since nothing would protect a teacher's predictions."""
        raise PolicyError("$key $value releases no predictions.", key="mechanism", value=self.name)


class ClientPrototypes(Prototypes):
    """Class prototypes with client-level DP, for large federations with secure aggregation."""

    name: Literal["client-prototypes"] = "client-prototypes"

    unit = "client"
