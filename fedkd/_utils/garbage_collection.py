"""Garbage collector settings for the processes that fedkd owns."""

import atexit
import gc
import sys
from functools import cache


@cache  # A Ray worker calls this for every task.
def tune_gc() -> None:
    """Collect garbage less often. Call this in entry points only, before importing PyTorch.

    With Python's defaults, a short process spends a third of its time scanning the long-lived
    objects of PyTorch and scikit-learn, during their import and again at exit.
    """
    gc.set_threshold(50_000)
    atexit.register(_skip_last_collection)


def _skip_last_collection() -> None:
    # Triton, part of PyTorch's CUDA build, prints its uncollected objects as leaks.
    if "triton" not in sys.modules:
        gc.freeze()
