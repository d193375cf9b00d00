"""Recognize a disk that cannot be written, which is an outage and not a mistake of the job.

A deployment waits for such a machine. A simulation stops, since all its clients share the disk, and
a result without one of them would later be reused. Code that carries on after an exception must
therefore call :func:`raise_if_disk_full` first.
"""

import errno
import os
import re
import shutil
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import IO

from fedkd.errors import DeployError

DISK_FULL = "disk_full"
MIN_FREE_BYTES = 10**6  # enough to record any reply in the ledger
_REMEDY = "Free some space and call again to resume."
_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
_ERRNOS = (*_FULL_ERRNOS, errno.EROFS, errno.EIO)
_SQLITE_CODES = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE)
# NumPy and PyTorch report a failed write without an error number.
_SHORT_WRITE = re.compile(
    r"\d+ requested and \d+ written$|basic_ios::clear: iostream error"
    r"|\[enforce fail at inline_container.*(unexpected pos|file write failed)"
)
# What the caller was handling when it called fedkd, such as the full disk that it has just cleared.
_CALLERS_ERROR: ContextVar[BaseException | None] = ContextVar("callers_error", default=None)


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
    return any(
        _errno(cause) in _ERRNOS or (isinstance(cause, DeployError) and cause.code == DISK_FULL)
        for cause in _causes(error)
    )


def raise_if_disk_full(error: BaseException) -> None:
    """Raise a plain ``OSError`` if an error, or one that led to it, comes from a lack of space."""
    if type(error) is OSError and _REMEDY in getattr(error, "__notes__", ()):
        raise error
    for cause in _causes(error):
        number = _errno(cause)
        if number is not None and number in _FULL_ERRNOS:
            full = OSError(number, os.strerror(number), getattr(cause, "filename", None))
            full.add_note(_REMEDY)
            raise full from cause


def raise_if_text_says_disk_full(text: str) -> None:
    """Like :func:`raise_if_disk_full`, for an ``OSError`` of which only a description is left."""
    raise_if_disk_full(OSError(_quoted_errno(text), text))


@contextmanager
def report_full_disk() -> Iterator[None]:
    """Raise a block's lack of space as ``OSError``, whichever exception has wrapped it."""
    with _CALLERS_ERROR.set(sys.exception()):
        try:
            yield
        except Exception as error:
            raise_if_disk_full(error)
            raise


def reserve_space(file: IO[bytes]) -> None:
    """Allocate a sparse file's blocks. On a full disk, writing to its memory map kills Python."""
    if sys.platform == "linux":
        try:
            os.posix_fallocate(file.fileno(), 0, os.fstat(file.fileno()).st_size)
        except OSError as error:  # Some file systems cannot do that.
            raise_if_disk_full(error)


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that led to it. Ray keeps a remote one in ``cause``."""
    seen = {id(_CALLERS_ERROR.get())}
    while isinstance(error, BaseException) and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or getattr(error, "cause", None) or error.__context__


def _errno(error: BaseException) -> int | None:
    """Return the operating system's error number behind a library's exception, if any.

    Only the messages of certain types are read, since others can quote private texts.
    """
    if isinstance(error, sqlite3.Error):
        return errno.ENOSPC if getattr(error, "sqlite_errorcode", None) in _SQLITE_CODES else None
    is_tokenizers = type(error) is Exception and re.fullmatch(r"[\w ]+\(os error \d+\)", str(error))
    if (
        is_tokenizers
        or isinstance(error, shutil.Error)
        or type(error).__name__ == "SafetensorError"
    ):
        return _quoted_errno(str(error))
    if isinstance(error, OSError | RuntimeError) and _SHORT_WRITE.match(str(error)):
        return errno.ENOSPC
    return error.errno if isinstance(error, OSError) else None


def _quoted_errno(text: str) -> int | None:
    found = re.search(r"(?:\[Errno|\(os error) (\d+)", text)  # as Python and Rust write it
    return int(found[1]) if found else None
