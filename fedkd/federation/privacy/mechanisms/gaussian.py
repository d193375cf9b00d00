"""Discrete Gaussian noise on additive statistics, and on the clipped sums of steps.

Proof. A statistic's integers have the L2 sensitivity that it declares, and every value gets
discrete Gaussian noise in proportion to it. Each statistic is therefore one Gaussian event. At
client level, a client scales all its values to that norm, whatever the statistic declares. At
person level, :func:`~fedkd.federation.privacy.people.sum_over_people` gives a person that norm.
"""

from typing import ClassVar

from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd._utils.fixed_point import FIXED_POINT_NORM
from fedkd.config import PositiveFloat
from fedkd.errors import PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.keystream import NoiseStream, check_stddev
from fedkd.federation.privacy.mechanisms.base import Mechanism, PrivacyUnit


class Gaussian(Mechanism):
    """Release noisy statistics, and any other sums that share their budget."""

    name: str = "gaussian"
    noise_multiplier: PositiveFloat | None = Field(
        None, description="Noise on each statistic. If unset, it is calibrated to epsilon."
    )

    unit: ClassVar[PrivacyUnit | None] = "record"
    protects_people = True
    protects_clients = True
    protection = "noisy-sums"
    description = "with discrete Gaussian noise"
    rationale = "uses private data only through noisy sums, such as class sums of features"
    noise_setting = "noise_multiplier"

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return the privacy event of releasing ``num_samples`` statistics."""
        check_stddev(self.scale * FIXED_POINT_NORM)  # Refuse when planning, not when sampling.
        return PrivacyEvent("gaussian", self.scale, num_samples)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Refuse, since nothing would protect a teacher's predictions.

        Args:
            probs: Class probabilities, shape (num_samples, num_classes).
            stream: Unused source of noise.
        """
        raise PolicyError("$key $value releases no predictions.", key="mechanism", value=self.name)
