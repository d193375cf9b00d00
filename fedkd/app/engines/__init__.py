"""Simulation engines that run clients in this process or on Ray."""

import os

# Otherwise, any Ray call after shutdown would start a new Ray instance.
os.environ.setdefault("RAY_ENABLE_AUTO_CONNECT", "0")
