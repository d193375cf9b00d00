"""Federated distillation in your own Flower app, on a stock SuperLink and SuperNodes.

This package only sets up the directories of a deployment. The messages, policies, ledgers, noise
and masks are those of every other run.
"""

from fedkd.flower.client import client_app
from fedkd.flower.node import Node
from fedkd.flower.server import run_server

__all__ = ["Node", "client_app", "run_server"]

_REPLACEMENTS = {
    "DistillationStrategy": "run_server",
    "AnchoredNode": "Node",
    "reply_to_follow_up": "client_app",
    "reply_with_predictions": "client_app",
    "reply_with_statistics": "client_app",
    "sample_transfer_set": "client_app",
}


def __getattr__(name: str) -> object:
    """Name the replacement of a removed class or function."""
    if name in _REPLACEMENTS:
        raise ImportError(f"`{name}` was removed. Use `fedkd.flower.{_REPLACEMENTS[name]}`.")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
