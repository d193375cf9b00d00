"""Logging setup for processes that fedkd owns. Importing the library configures no output."""

from __future__ import annotations

import logging

# In a source checkout, the two Flower apps are top-level packages.
_PACKAGES = ("fedkd", "clients", "server")


def configure_logging(level: int = logging.INFO) -> None:
    """Write fedkd's log records of at least ``level`` to standard error."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s", "%H:%M:%S"))
    for logger in map(logging.getLogger, _PACKAGES):
        logger.handlers = [handler]
        logger.setLevel(level)
        logger.propagate = False  # some dependencies add a root handler when they are imported
