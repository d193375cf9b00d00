"""Access to the driver's files from a Ray worker that does not share its disk.

Such a worker keeps copies in a scratch directory. Everywhere else, files are used in place.
"""

from __future__ import annotations

from contextvars import ContextVar
from pathlib import Path
from typing import Protocol


class Mirror(Protocol):
    """A worker's copy of the driver's files."""

    def fetch(self, path: Path) -> Path:
        """Update the copy of ``path`` and return its location."""

    def publish(self, path: Path) -> None:
        """Send the changes below ``path`` to the driver."""


MIRROR: ContextVar[Mirror | None] = ContextVar("mirror", default=None)


def fetch(path: str | Path) -> Path:
    """Return an up-to-date local copy of a file or directory of the driver, which may not exist."""
    mirror = MIRROR.get()
    return Path(path) if mirror is None else mirror.fetch(Path(path))


def publish(path: Path) -> None:
    """Apply the writes and deletions below a fetched path to the driver's disk."""
    if (mirror := MIRROR.get()) is not None:
        mirror.publish(path)


def fetch_input(name: str) -> Path:
    """Locate a configured file or model directory, preferring the driver's to this machine's."""
    path = fetch(name)
    return path if path.exists() else Path(name).expanduser()
