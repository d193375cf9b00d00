"""The version of the on-disk format of runs, saved models, deployments and ledgers.

What a release has stored opens in every later one. ``FORMAT_VERSION`` therefore rises only together
with a migration and new archives in ``tests/stored``. The migrations run on reading, and rewrite no
file: ``upgrade_metadata`` for models, ``upgrade_entry`` for ledgers and ``upgrade_settings`` for
runs and jobs.

Readers check the version before they parse anything else, so that they neither misread nor
overwrite the data of a newer release.
"""

from pathlib import Path

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.errors import FedkdError

FORMAT_VERSION = 2
OLDEST_FORMAT_VERSION = 2  # That of fedkd 0.12.0. It never rises.
VERSION_KEY = "format_version"
MARKER_FILE = "format.json"


def write_marker(folder: Path, **versions: int) -> None:
    """Record the current format version in a directory, and any other ``versions``."""
    write_json(folder / MARKER_FILE, {VERSION_KEY: FORMAT_VERSION, **versions})


def read_marker(folder: Path, key: str = VERSION_KEY) -> object:
    """Return a version of a directory, by default that of its format, or None if it has none."""
    marker = read_json_or_none(folder / MARKER_FILE)
    return marker.get(key) if isinstance(marker, dict) else None


def refuse_newer(version: object, source: Path | str, error: type[FedkdError]) -> None:
    """Raise ``error`` if ``source`` has the format ``version`` of a later release."""
    if isinstance(version, int) and version > FORMAT_VERSION:
        raise error(
            "This was written by a newer version of fedkd: its $key is $value, "
            f"and this version reads up to {FORMAT_VERSION}.",
            key=VERSION_KEY,
            value=version,
            code="newer_format",
            hint="Upgrade fedkd.",
            file=str(source),
        )


def check_version(version: object, source: Path | str, error: type[FedkdError], hint: str) -> None:
    """Raise an error unless this release can read a file's format version.

    Args:
        version: The version found in the file, or None if it has none.
        source: The file or a description of it, for the message.
        error: The type of error to raise.
        hint: The remedy for a file that is too old.
    """
    refuse_newer(version, source, error)
    if version not in range(OLDEST_FORMAT_VERSION, FORMAT_VERSION + 1):
        raise error(
            "This was written by an incompatible version of fedkd: its $key is $value, "
            f"but at least {OLDEST_FORMAT_VERSION} is required.",
            key=VERSION_KEY,
            value=version,
            hint=hint,
            file=str(source),
        )
