"""The distributed discrete Gaussian mechanism for integer sums (Kairouz et al., ICML 2021).

Each client adds discrete Gaussian noise of variance σ²/h + r², where h honest clients are certain
to be in the sum. Their total is a discrete Gaussian of variance σ² + h r² (Kairouz et al.), which
is a randomized rounding of a continuous Gaussian of variance σ² (Peikert, CRYPTO 2010). Both steps
hold up to a relative error of order h exp(−π² r²) < h · 10⁻⁶⁸ per value. Rounding is
post-processing, so the accountant charges one ordinary Gaussian event.
"""

import math
from dataclasses import dataclass

from fedkd._utils.arrays import Int64Array
from fedkd.errors import PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.keystream import TAIL_STDDEVS, NoiseStream

_ROUNDING_STDDEV = 4.0  # r


@dataclass(frozen=True)
class NoiseShare:
    """One client's share of the noise on a sum of integers.

    Attributes:
        noise_multiplier: Standard deviation that the sum needs, divided by the sensitivity.
        sensitivity: L2 sensitivity of the integers.
        num_honest: Minimum number of honest clients in the sum; 1 without secure aggregation.

    Example:
        >>> share = NoiseShare(2.0, sensitivity=1000, num_honest=4)
        >>> round(share.stddev), share.event.noise, share.event.unmasked.noise
        (1000, 2.0, 1.0)
    """

    noise_multiplier: float
    sensitivity: float
    num_honest: int = 1

    @property
    def stddev(self) -> float:
        """Standard deviation of this share. A sum of n replies has √n times as much."""
        return math.hypot(self.event.unmasked.noise * self.sensitivity, _ROUNDING_STDDEV)

    @property
    def event(self) -> PrivacyEvent:
        """Privacy event of the sum."""
        return PrivacyEvent("gaussian", self.noise_multiplier, num_honest=self.num_honest)

    def add_to(self, values: Int64Array, stream: NoiseStream) -> Int64Array:
        """Add independent noise to every value of an array of any shape."""
        return values + stream.discrete_gaussian(values.shape, self.stddev)

    def check_range(self, max_sum: float, num_clients: int = 1) -> None:
        """Raise ``PolicyError`` if a noisy sum could overflow int32.

        ``max_sum`` bounds the sum before noise. It must be public, or a refusal would leak data.
        """
        bound = max_sum + TAIL_STDDEVS * self.stddev * math.sqrt(num_clients)
        if not bound < 2**31:
            message = "The noisy sum could reach $value, which overflows 32-bit integers."
            hint = "Use fewer samples or a larger epsilon, or disable secure aggregation."
            raise PolicyError(message, value=bound, code="overflow", hint=hint)
