"""Locks between processes."""

import errno
import math
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path

from filelock import FileLock, Timeout

from fedkd._utils.files import make_parent, read_text_or_none

POLL_SECONDS = 0.01
# Where threads take turns, as on Ray's driver, this lets the others run for a moment. It returns
# whether to stop waiting.
PAUSE: ContextVar[Callable[[], bool] | None] = ContextVar("pause", default=None)


@contextmanager
def file_lock(path: Path, *, timeout: float = math.inf) -> Iterator[None]:
    """Hold an exclusive interprocess lock on ``path``, and delete the lock file afterward.

    The lock is released if the process dies. If it is still taken after ``timeout`` seconds, this
    raises ``BlockingIOError`` with the owner's process ID and command line.

    On Ray's driver, this pauses between attempts. The owner may be another seed or trial, or a task
    that waits for the driver, and neither could finish otherwise.
    """
    path = path.absolute()
    # A soft lock, for file systems without real ones, would outlive a process that is killed.
    lock = FileLock(
        path, thread_local=False, fallback_to_soft=False, on_acquired=partial(_sign, path)
    )
    try:
        while not lock.is_locked:
            make_parent(path)
            with suppress(FileNotFoundError):  # The previous owner has just deleted the file.
                lock.acquire(timeout, POLL_SECONDS, blocking=timeout > 0, cancel_check=PAUSE.get())
    except Timeout:
        owner = (read_text_or_none(path) or "another process").strip()
        raise BlockingIOError(errno.EAGAIN, owner) from None
    try:
        yield
    finally:
        path.unlink(missing_ok=True)
        lock.release()


def _sign(path: Path, descriptor: int) -> None:
    """Name this process in the locked file, or raise ``FileNotFoundError`` if that is gone."""
    status = os.fstat(descriptor)
    # filelock looks for a link count of zero, but NFS only renames a deleted file that is open.
    if not os.path.samestat(status, path.stat()):
        raise FileNotFoundError(path)
    if status.st_size:  # On ext4, closing a truncated file flushes it.
        os.ftruncate(descriptor, 0)
    owner = f"process {os.getpid()}: {' '.join(sys.argv)[:200]}\n"
    with suppress(OSError):  # A full disk must not prevent locking.
        os.write(descriptor, owner.encode(errors="replace"))
