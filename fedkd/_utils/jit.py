"""Numba JIT compilation with an on-disk cache."""

from collections.abc import Callable
from typing import Any, cast


def jit_compile(function: Callable[..., Any], *, fastmath: bool = False) -> Callable[..., Any]:
    """JIT-compile a function on its first call, with NumPy semantics for division by zero.

    If neither the package nor the home directory is writable, as in many containers, every process
    recompiles the function unless ``NUMBA_CACHE_DIR`` is set.

    Args:
        function: The kernel. Explicit loops are much faster in Numba than array expressions.
        fastmath: Allow reordering of floating-point operations.
    """
    from numba import njit  # noqa: PLC0415  # slow to import

    options: dict[str, Any] = {"nogil": True, "error_model": "numpy", "fastmath": fastmath}
    try:
        compiled = njit(cache=True, **options)(function)
    except RuntimeError:  # no writable cache directory
        compiled = njit(**options)(function)
    return cast("Callable[..., Any]", compiled)
