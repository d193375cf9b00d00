"""Make the garbage collector run less often.

With Python's defaults, a short process spends a third of its time scanning the long-lived objects
of PyTorch and scikit-learn, during their import and again at exit.
"""

import atexit
import gc
import io
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache

from fedkd._utils.host_process import SharedChange

ALLOCATIONS_PER_SCAN = 50_000
_HARMLESS_FINALIZERS = ("builtins", "_io", "joblib", "multiprocessing")  # their packages
_STDERR = 2


@cache  # A Ray worker calls this for every task.
def tune_gc() -> None:
    """Tune a process that fedkd owns. Call this in entry points only, before importing PyTorch."""
    gc.set_threshold(ALLOCATIONS_PER_SCAN)
    atexit.register(_skip_last_collection)


@contextmanager
def rare_collections() -> Iterator[None]:
    """Tune a user's process for the length of a block or function.

    Its last collection, at exit, is only skipped if that has nothing to close or flush.
    """
    _watch_exit()
    with _RAISED_THRESHOLD:
        yield


@cache
def _watch_exit() -> None:
    @atexit.register
    def skip_if_safe() -> None:
        if not _has_pending_cleanup():
            _skip_last_collection()


def _has_pending_cleanup() -> bool:
    """Return whether any object may still save data as it is destroyed, as an open file does."""
    objects = gc.get_objects()
    finalized = {kind for kind in set(map(type, objects)) if hasattr(kind, "__del__")}
    if any(
        str(kind.__module__).partition(".")[0] not in _HARMLESS_FINALIZERS for kind in finalized
    ):
        return True
    # Every text or buffered file holds a raw one. Python itself flushes the standard streams.
    files = (file for file in objects if type(file) is io.FileIO and not file.closed)
    return any(file.writable() and file.fileno() > _STDERR for file in files)


def _raise_threshold() -> Callable[[], None]:
    before = gc.get_threshold()[0]
    if 0 < before < ALLOCATIONS_PER_SCAN:  # Zero turns the collector off.
        gc.set_threshold(ALLOCATIONS_PER_SCAN)

    def restore() -> None:
        if gc.get_threshold()[0] == ALLOCATIONS_PER_SCAN:  # or else the user has set another
            gc.set_threshold(before)

    return restore


_RAISED_THRESHOLD = SharedChange(_raise_threshold)


def _skip_last_collection() -> None:
    # Triton, part of PyTorch's CUDA build, prints its uncollected objects as leaks.
    if "triton" not in sys.modules:
        gc.freeze()
