"""Registry of privacy mechanisms."""

from __future__ import annotations

from fedkd._utils.registry import Registry
from fedkd.errors import ScenarioError
from fedkd.federation.privacy.mechanisms.base import Mechanism

__all__ = ["MECHANISMS", "Mechanism", "check_not_removed"]

MECHANISMS = Registry(
    "fedkd.privacy.mechanisms",
    Mechanism,
    {
        "dp-sgd": "fedkd.federation.privacy.mechanisms.dp_sgd:DPSGD",
        "gaussian": "fedkd.federation.privacy.mechanisms.gaussian:Gaussian",
        "none": "fedkd.federation.privacy.mechanisms.base:Unprotected",
        "pate": "fedkd.federation.privacy.mechanisms.pate:PATE",
    },
)
_USE_DP = "It protected nothing. Set `privacy.epsilon` for a guarantee"
_USE_CLIENT_UNIT = "Use 'gaussian' with `unit = 'client'`, which gives the same client-level DP."
_REMEDIES = {
    "prototypes": "Use 'gaussian', which releases the same noisy class sums.",
    "client-prototypes": _USE_CLIENT_UNIT,
    "client-gaussian": _USE_CLIENT_UNIT,
    "argmax": "It had no guarantee. Set `privacy.epsilon` for one; 'pate' sends noisy hard labels.",
    "temperature": f"{_USE_DP}, or the method's `temperature` for softer labels.",
    "rounding": f"{_USE_DP}, or `release.encoding = 'uint8'` to send fewer bytes.",
    "top-k": f"{_USE_DP}, or `release.encoding = 'top-k'` to send fewer bytes.",
}


def check_not_removed(name: str, key: str) -> None:
    """Raise :class:`ScenarioError` with a remedy if ``key`` names a removed mechanism."""
    if name in _REMEDIES and MECHANISMS.find(name) is None:
        message = "$key names the mechanism $value, which no longer exists."
        raise ScenarioError(message, key=key, value=name, code="removed", hint=_REMEDIES[name])
