"""Make the garbage collector run less often.

With Python's defaults, a short process spends a third of its time scanning the long-lived objects
of PyTorch and scikit-learn during their import. The last collection, at exit, takes another
second, and only serves to flush the files that the user's code has left open.
"""

import atexit
import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fedkd._utils.host_process import SharedChange

ALLOCATIONS_PER_SCAN = 50_000


def tune_gc() -> None:
    """Tune a process that fedkd owns. Call this in entry points only, before importing PyTorch."""
    gc.set_threshold(ALLOCATIONS_PER_SCAN)


def skip_last_collection() -> None:
    """Exit quickly from a process that fedkd owns, and in which none of the user's code runs."""
    atexit.register(gc.freeze)


@contextmanager
def rare_collections() -> Iterator[None]:
    """Tune a user's process for the length of a block or function."""
    with _RAISED_THRESHOLD:
        yield


def _raise_threshold() -> Callable[[], None]:
    before = gc.get_threshold()[0]
    if 0 < before < ALLOCATIONS_PER_SCAN:  # Zero turns the collector off.
        gc.set_threshold(ALLOCATIONS_PER_SCAN)

    def restore() -> None:
        if gc.get_threshold()[0] == ALLOCATIONS_PER_SCAN:  # or else the user has set another
            gc.set_threshold(before)

    return restore


_RAISED_THRESHOLD = SharedChange(_raise_threshold)
