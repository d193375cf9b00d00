"""Registry of privacy mechanisms and of post-processing steps without a privacy guarantee."""

from __future__ import annotations

from fedkd.privacy.mechanisms.base import Mechanism
from fedkd.registry import Registry
from fedkd.scenario.privacy import PrivacyPolicy

__all__ = ["MECHANISMS", "Mechanism", "get_mechanism"]

MECHANISMS = Registry(
    "fedkd.privacy.mechanisms",
    Mechanism,
    {
        "argmax": "fedkd.privacy.mechanisms.heuristics:Argmax",
        "client-prototypes": "fedkd.privacy.mechanisms.prototypes:ClientPrototypes",
        "dp-sgd": "fedkd.privacy.mechanisms.dp_sgd:DPSGD",
        "none": "fedkd.privacy.mechanisms.heuristics:Unprotected",
        "pate": "fedkd.privacy.mechanisms.pate:PATE",
        "prototypes": "fedkd.privacy.mechanisms.prototypes:Prototypes",
        "rounding": "fedkd.privacy.mechanisms.heuristics:Rounding",
        "temperature": "fedkd.privacy.mechanisms.heuristics:Temperature",
        "top-k": "fedkd.privacy.mechanisms.heuristics:TopK",
    },
)


def get_mechanism(policy: PrivacyPolicy) -> Mechanism:
    """Return the mechanism configured in a privacy policy."""
    mechanism: Mechanism = policy.mechanism.resolve()
    return mechanism
