"""Recognize a disk that cannot be written, which is an outage and not a mistake of the job."""

from __future__ import annotations

import errno
import re
import shutil
import sqlite3
from pathlib import Path

from fedkd.errors import DeployError

DISK_FULL = "disk_full"
MIN_FREE_BYTES = 10**6  # enough to record any reply in the ledger
_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO)
_SQLITE_CODES = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE)


def disk_full_error() -> DeployError:
    """Return the error for a full disk. A client may send it, since it has no size or path."""
    hint = "Its operator should free some space or repair it. Work then continues."
    return DeployError("This machine's disk is full or unwritable.", code=DISK_FULL, hint=hint)


def free_bytes(folder: Path) -> int:
    """Return the space that an unprivileged user has left on a directory's file system."""
    return shutil.disk_usage(folder).free


def is_disk_error(error: BaseException | None) -> bool:
    """Return whether an error, or one that led to it, comes from a full or failing disk.

    Example:
        >>> is_disk_error(OSError(errno.ENOSPC, "No space left")), is_disk_error(OSError())
        (True, False)
    """
    while error is not None:
        if _is_failed_write(error):
            return True
        error = error.__cause__ or error.__context__
    return False


def _is_failed_write(error: BaseException) -> bool:
    if isinstance(error, DeployError):
        return error.code == DISK_FULL
    if isinstance(error, sqlite3.Error):
        return getattr(error, "sqlite_errorcode", None) in _SQLITE_CODES
    # NumPy and safetensors report a failed write without an error number.
    if isinstance(error, OSError):
        is_short_write = re.fullmatch(r"\d+ requested and \d+ written", str(error))
        return error.errno in _ERRNOS or bool(is_short_write)
    is_safetensors = type(error).__name__ == "SafetensorError"
    return is_safetensors and any(f"(os error {number})" in str(error) for number in _ERRNOS)
