"""Give a context variable a value for the duration of a block."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

T = TypeVar("T")


@contextmanager
def set_temporarily(variable: ContextVar[T], value: T) -> Iterator[None]:
    """Set a context variable, and restore its previous value when the block ends or fails.

    From Python 3.14 on, ``with variable.set(value):`` does the same.

    Example:
        >>> device = ContextVar("device", default="cpu")
        >>> with set_temporarily(device, "cuda"):
        ...     device.get()
        'cuda'
        >>> device.get()
        'cpu'
    """
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
