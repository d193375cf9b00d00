"""Registry of privacy mechanisms and of post-processing steps without a privacy guarantee."""

from __future__ import annotations

from fedkd._utils.registry import Registry
from fedkd.federation.privacy.mechanisms.base import Mechanism

__all__ = ["MECHANISMS", "Mechanism"]

MECHANISMS = Registry(
    "fedkd.privacy.mechanisms",
    Mechanism,
    {
        "argmax": "fedkd.federation.privacy.mechanisms.heuristics:Argmax",
        "client-prototypes": "fedkd.federation.privacy.mechanisms.prototypes:ClientPrototypes",
        "dp-sgd": "fedkd.federation.privacy.mechanisms.dp_sgd:DPSGD",
        "none": "fedkd.federation.privacy.mechanisms.heuristics:Unprotected",
        "pate": "fedkd.federation.privacy.mechanisms.pate:PATE",
        "prototypes": "fedkd.federation.privacy.mechanisms.prototypes:Prototypes",
        "rounding": "fedkd.federation.privacy.mechanisms.heuristics:Rounding",
        "temperature": "fedkd.federation.privacy.mechanisms.heuristics:Temperature",
        "top-k": "fedkd.federation.privacy.mechanisms.heuristics:TopK",
    },
)
