"""Let a task without a GPU run its frozen encoder in another task, which has one."""

from collections.abc import Callable
from contextvars import ContextVar

from fedkd._utils.arrays import Float32Array
from fedkd._utils.compute_settings import default_device

Embed = Callable[[], Float32Array]
OFFLOAD: ContextVar[Callable[[Embed], Float32Array] | None] = ContextVar("offload", default=None)
"""Runs a function as a GPU task. The Ray engine sets it for the tasks that reserve no GPU."""


def run_embedding(embed: Embed) -> Float32Array:
    """Return ``embed()``, shape (num_samples, dim), from a GPU task or else from this process.

    ``embed`` is pickled, so it should refer to its model by name and not hold the weights.
    """
    offload = OFFLOAD.get()
    return embed() if offload is None else offload(embed)


def embedding_device_type() -> str:
    """Return the type of device that :func:`run_embedding` uses, for cache keys."""
    return default_device().type if OFFLOAD.get() is None else "cuda"
