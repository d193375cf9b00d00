"""The differential privacy mechanisms that ``privacy.mechanism`` selects, and their registry.

Start at :mod:`.base`, which has the interface and an example. :mod:`.dp_sgd` adds noise to a
teacher's training, :mod:`.pate` to its predictions, and :mod:`.gaussian` to sums over records.
"""

from fedkd._utils.registry import Registry
from fedkd.federation.privacy.mechanisms.base import Mechanism

__all__ = ["MECHANISMS", "Mechanism"]

MECHANISMS = Registry(
    "fedkd.privacy.mechanisms",
    Mechanism,
    {
        "dp-sgd": "fedkd.federation.privacy.mechanisms.dp_sgd:DPSGD",
        "gaussian": "fedkd.federation.privacy.mechanisms.gaussian:Gaussian",
        "none": "fedkd.federation.privacy.mechanisms.base:Unprotected",
        "pate": "fedkd.federation.privacy.mechanisms.pate:PATE",
    },
    # The nearest spelling could protect less than the mechanism that was meant.
    advice="To protect a whole person or client instead of one record, also set `unit`.",
)
