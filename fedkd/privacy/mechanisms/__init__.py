"""What a party does to its answers, and what that costs: one mechanism a file, found by name."""

from __future__ import annotations

from fedkd.privacy.mechanisms.base import Mechanism
from fedkd.registry import Registry
from fedkd.scenario.privacy import PrivacyPolicy

__all__ = ["MECHANISMS", "Mechanism", "mechanism_of"]

MECHANISMS = Registry(
    "fedkd.privacy.mechanisms",
    Mechanism,
    {
        "argmax": "fedkd.privacy.mechanisms.heuristics:Argmax",
        "dp-sgd": "fedkd.privacy.mechanisms.dp_sgd:DpSgd",
        "gaussian": "fedkd.privacy.mechanisms.gaussian:Gaussian",
        "laplace": "fedkd.privacy.mechanisms.laplace:Laplace",
        "none": "fedkd.privacy.mechanisms.none:Unprotected",
        "pate": "fedkd.privacy.mechanisms.pate:Pate",
        "randomised-response": "fedkd.privacy.mechanisms.randomised_response:RandomisedResponse",
        "rounding": "fedkd.privacy.mechanisms.heuristics:Rounding",
        "temperature": "fedkd.privacy.mechanisms.heuristics:Temperature",
        "top-k": "fedkd.privacy.mechanisms.heuristics:TopK",
    },
)


def mechanism_of(policy: PrivacyPolicy) -> Mechanism:
    """Return the mechanism that a policy names, with its settings."""
    mechanism: Mechanism = policy.mechanism.resolve()
    return mechanism
