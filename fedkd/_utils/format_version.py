"""The version of the on-disk format of runs, saved models, deployments and ledgers.

Readers check the version before they parse anything else. Other versions are refused; there is no
migration.
"""

from __future__ import annotations

from pathlib import Path

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.errors import FedkdError

FORMAT_VERSION = 2
VERSION_KEY = "format_version"
MARKER_FILE = "format.json"


def write_marker(folder: Path, **versions: int) -> None:
    """Record the current format version in a directory, and any other ``versions``."""
    write_json(folder / MARKER_FILE, {VERSION_KEY: FORMAT_VERSION, **versions})


def read_marker(folder: Path, key: str = VERSION_KEY) -> object:
    """Return a version of a directory, by default that of its format, or None if it has none."""
    marker = read_json_or_none(folder / MARKER_FILE)
    return marker.get(key) if isinstance(marker, dict) else None


def check_version(version: object, source: Path | str, error: type[FedkdError], hint: str) -> None:
    """Raise an error unless a file has the current format version.

    Args:
        version: The version found in the file, or None if it has none.
        source: The file or a description of it, for the message.
        error: The type of error to raise.
        hint: The remedy to show to the user.
    """
    if version != FORMAT_VERSION:
        raise error(
            "This was written by an incompatible version of fedkd: its $key is $value, "
            f"but {FORMAT_VERSION} is required.",
            key=VERSION_KEY,
            value=version,
            hint=hint,
            file=str(source),
        )
