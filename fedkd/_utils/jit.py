"""Functions in machine code, kept on disk from one process to the next where there is a folder."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from numba import njit


def jit_compile(function: Callable[..., Any], *, fastmath: bool = False) -> Callable[..., Any]:
    """Return a function that Numba compiles at its first call, and that divides as numpy does.

    Whoever may write neither to the installed package nor to a home folder, as in many containers,
    waits for it anew in every process, unless ``NUMBA_CACHE_DIR`` names a folder.

    Args:
        function: to be compiled. Arithmetic on whole rows takes Numba many times as long as a loop.
        fastmath: whether sums may be taken in another order.
    """
    compiled: Callable[..., Any]
    options: dict[str, Any] = {"nogil": True, "error_model": "numpy", "fastmath": fastmath}
    try:
        compiled = njit(cache=True, **options)(function)
    except RuntimeError:  # no folder to keep it in
        compiled = njit(**options)(function)
    return compiled
