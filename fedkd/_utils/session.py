"""The Python objects of the current ``fedkd.run`` call, which a scenario refers to by name."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from fedkd._utils.context_variables import set_temporarily
from fedkd._utils.user_code import RunFunctions

SESSION_MODULE = "__session__"  # pseudo-module in `teacher.function`


@dataclass
class Session:
    """Teacher functions, module factories, classes and a partitioner that exist only in memory."""

    functions: dict[str, Callable[..., Any]] = field(default_factory=dict)
    modules: RunFunctions = field(default_factory=RunFunctions)
    classes: dict[str, type] = field(default_factory=dict)
    partition: Callable[..., Any] | None = None


_current: ContextVar[Session | None] = ContextVar("session", default=None)


def current_session() -> Session:
    """Return the Python objects passed to the active ``fedkd.run`` call, or an empty session."""
    return _current.get() or Session()


@contextmanager
def open_session() -> Iterator[Session]:
    """Activate a new registry of the Python objects passed to ``fedkd.run``."""
    with set_temporarily(_current, Session()):
        yield current_session()
