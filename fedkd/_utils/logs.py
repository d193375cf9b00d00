"""Logging setup for processes that fedkd owns. Importing the library configures no output."""

from __future__ import annotations

import logging

# In a source checkout, the two Flower apps are top-level packages.
_PACKAGES = ("fedkd", "clients", "server")


def configure_logging(level: int = logging.INFO, time_format: str = "%H:%M:%S") -> None:
    """Write fedkd's log records of at least ``level`` to standard error."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s", time_format))
    for logger in map(logging.getLogger, _PACKAGES):
        logger.handlers = [handler]
        logger.setLevel(level)
        logger.propagate = False  # some dependencies add a root handler when they are imported


def printable(text: str, max_length: int = 1000) -> str:
    """Truncate untrusted text and replace its non-printable characters with spaces."""
    return "".join(c if c.isprintable() else " " for c in text[:max_length])
