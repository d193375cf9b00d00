"""Thread and random state helpers for bitwise reproducible computation."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache

import torch
from threadpoolctl import OpenBLASController, ThreadpoolController

from fedkd._utils.host_process import runs_beside_owner


@contextmanager
def single_thread() -> Iterator[None]:
    """Temporarily limit PyTorch, BLAS and OpenMP to one thread.

    This makes the order of floating-point sums independent of the core count. BLAS has one limit
    for all threads, so a prediction leaves it alone while another call owns the process.
    """
    threads = torch.get_num_threads()
    pools = _thread_pools(len(sys.modules))
    if runs_beside_owner():
        pools = pools.select(user_api="openmp")
    with pools.limit(limits=1):
        torch.set_num_threads(1)
        try:
            yield
        finally:
            torch.set_num_threads(threads)


def save_thread_limits() -> Callable[[], None]:
    """Return a function that restores the current thread limits of PyTorch, BLAS and OpenMP."""
    threads = torch.get_num_threads()
    pools = _thread_pools(len(sys.modules)).limit(limits=None)

    def restore() -> None:
        # In a new thread, asking also makes PyTorch set up OpenMP now, and not over a later limit.
        if torch.get_num_threads() != threads:
            torch.set_num_threads(threads)
        _release_openblas()
        pools.restore_original_limits()
        _release_openblas()

    return restore


def _release_openblas() -> None:
    """Let any thread set OpenBLAS's limit. threadpoolctl 3.8 ignores all but the first to do so."""
    if hasattr(OpenBLASController, "clear_controlling_thread"):
        OpenBLASController.clear_controlling_thread(force=True)


@contextmanager
def flush_denormals() -> Iterator[None]:
    """Treat subnormal floats as zero. A job could steer one record into these much slower ones."""
    was_flushing = sys.float_info.min / 2 == 0  # PyTorch cannot be asked.
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(was_flushing)


@lru_cache(maxsize=1)
def _thread_pools(num_modules: int) -> ThreadpoolController:
    """Cache the slow scan for thread pools until the number of imported modules changes."""
    return ThreadpoolController()


@contextmanager
def fork_rng(seed: int, device: torch.device | None = None) -> Iterator[None]:
    """Seed PyTorch's global CPU generator, and that of ``device``, and restore them on exit.

    Use this for code that accepts no generator, such as dropout and weight initialization.
    """
    devices = [device] if device is not None and device.type in ("cuda", "mps") else []
    with torch.random.fork_rng(devices, device_type=devices[0].type if devices else "cuda"):
        torch.default_generator.manual_seed(seed)
        for gpu in devices:
            if gpu.type == "mps":
                torch.mps.manual_seed(seed)
            else:  # `torch.cuda.manual_seed` would seed the current GPU, which may be another.
                index = torch.cuda.current_device() if gpu.index is None else gpu.index
                torch.cuda.default_generators[index].manual_seed(seed)
        yield
