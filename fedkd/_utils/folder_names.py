"""Directory names for sites, whose own names may be any printable text."""

import hashlib
import re
from urllib.parse import quote, unquote

_PLAIN = re.compile(r"\w[^\\/\x00-\x1f]{0,99}")
_RESERVED = re.compile(r"[%\\/\x00-\x1f]")
_PREFIX = "%-"  # No plain name starts with it, so a plain and an escaped name never collide.
_MAX_BYTES = 255  # in a file name, on the common file systems
_HASH_LENGTH = 16


def to_folder_name(name: str) -> str:
    """Return a directory name that no other site's name gives. A plain name stays as it is.

    Example:
        >>> to_folder_name("St Mary"), to_folder_name("Ward 3/4")
        ('St Mary', '%-Ward 3%2F4')
    """
    if _PLAIN.fullmatch(name) and len(name.encode()) <= _MAX_BYTES:
        return name
    escaped = (_PREFIX + _RESERVED.sub(lambda match: quote(match[0], safe=""), name)).encode()
    if len(escaped) <= _MAX_BYTES:
        return escaped.decode()
    start = escaped[: _MAX_BYTES - _HASH_LENGTH - 1].decode(errors="ignore")
    return f"{start}-{hashlib.sha256(escaped).hexdigest()[:_HASH_LENGTH]}"


def from_folder_name(folder: str) -> str:
    """Invert :func:`to_folder_name`. A name that was too long for a directory ends in its hash.

    Example:
        >>> from_folder_name("%-Ward 3%2F4"), from_folder_name("50%20")
        ('Ward 3/4', '50%20')
    """
    return unquote(folder.removeprefix(_PREFIX)) if folder.startswith(_PREFIX) else folder
