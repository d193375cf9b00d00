"""Federated distillation in your own Flower app, on a stock SuperLink and SuperNodes.

This package only sets up the directories of a deployment. The messages, policies, ledgers, noise
and masks are those of every other run.

Start at :func:`client_app` for the nodes, and at :func:`run_server` for the server.
"""

from fedkd.flower.client import client_app
from fedkd.flower.node import Node
from fedkd.flower.server import run_server

__all__ = ["Node", "client_app", "run_server"]
