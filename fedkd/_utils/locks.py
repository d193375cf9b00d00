"""Locks between processes."""

from __future__ import annotations

import fcntl
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import IO

from fedkd._utils.files import make_parent

# Where threads take turns, as on Ray's driver, this lets the others run for a moment.
PAUSE: ContextVar[Callable[[], object] | None] = ContextVar("pause", default=None)


@contextmanager
def file_lock(path: Path, *, wait: bool = True) -> Iterator[None]:
    """Hold an exclusive interprocess lock on ``path``, and delete the lock file afterward.

    The lock is released if the process dies. If it is taken and ``wait`` is false, this raises
    ``BlockingIOError`` with the owner's process ID and command line.

    On Ray's driver, this pauses between attempts instead of blocking. The owner may be another seed
    or trial, or a task that waits for the driver, and neither could finish otherwise.
    """
    make_parent(path)
    pause = PAUSE.get()
    while True:
        with path.open("a+", encoding="utf-8") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | (0 if wait and not pause else fcntl.LOCK_NB))
            except BlockingIOError as error:
                if wait and pause:
                    pause()
                    continue
                file.seek(0)
                owner = file.read().strip() or "another process"
                raise BlockingIOError(error.errno, owner) from None
            if not _is_same_file(file, path):
                continue  # the previous owner deleted the file while we were waiting
            if os.fstat(file.fileno()).st_size:  # On ext4, closing a truncated file flushes it.
                file.truncate(0)
            owner = f"process {os.getpid()}: {' '.join(sys.argv)[:200]}\n"
            with suppress(OSError):  # A full disk must not prevent locking.
                os.write(file.fileno(), owner.encode(errors="replace"))
            try:
                yield
            finally:
                path.unlink(missing_ok=True)
            return


def _is_same_file(file: IO[str], path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False
