"""A mechanism that only shows the interface, and gives no privacy guarantee.

Select it with ``privacy.mechanism.name = "blend"``. ``protection`` decides which releases a
mechanism covers, and a client refuses all others. This one covers no statistics, so it needs
public samples. For differential privacy, also set ``unit``, draw the noise from ``stream`` and
report the cost in ``event``.
"""

from typing import Literal

from fedkd.federation.privacy.mechanisms.base import Mechanism


class Blend(Mechanism):
    """Average each prediction with the uniform distribution."""

    name: Literal["blend"] = "blend"
    protection = "heuristic"
    description = "mixed with the uniform distribution (no privacy guarantee)"

    def apply(self, probs, stream):
        """Change the probabilities at the client, shape (num_samples, num_classes)."""
        return (probs + 1 / probs.shape[1]) / 2
