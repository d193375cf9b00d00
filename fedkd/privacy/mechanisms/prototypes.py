"""Noisy per-class sums of frozen features, released in place of a teacher's predictions.

Proof. The integer sums have a fixed L2 sensitivity (:func:`fedkd.privacy.prototypes.class_sums`),
and every value gets discrete Gaussian noise, also for absent classes. This is one Gaussian event.
"""

from __future__ import annotations

from typing import ClassVar, Literal, Self

from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd.errors import PolicyError
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.discrete_gaussian import NoiseShare
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.base import Mechanism
from fedkd.privacy.prototypes import SENSITIVITY
from fedkd.scenario.base import PositiveFloat
from fedkd.scenario.privacy import PrivacyPolicy, PrivacyUnit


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
    stricter_if_larger = ("noise_multiplier",)

    @property
    def is_calibrated(self) -> bool:
        """Whether ``noise_multiplier`` is set."""
        return self.noise_multiplier is not None

    def with_noise(self, noise: float) -> Self:
        """Return a copy with this noise multiplier, unless one is set."""
        return self.model_copy(update={"noise_multiplier": self.noise_multiplier or noise})

    def noise_share(self, num_honest: int = 1) -> NoiseShare:
        """Return the noise that each client adds to a sum with ``num_honest`` honest clients."""
        if self.noise_multiplier is None:
            raise PolicyError("$key must be set or calibrated.", key="mechanism.noise_multiplier")
        return NoiseShare(self.noise_multiplier, SENSITIVITY, num_honest)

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


def uses_prototypes(policy: PrivacyPolicy | None) -> bool:
    """Return whether a policy releases class sums instead of predictions."""
    return policy is not None and isinstance(policy.mechanism.resolve(), Prototypes)
