"""The current command's code version, and the Python objects that its scenario names."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any
from uuid import uuid4

from fedkd._utils.user_code import RunFunctions

SESSION_MODULE = "__session__"  # pseudo-module in `teacher.function`
LOCAL_PREFIX = "local_"  # of a name there, if it stands for a model that computes on this machine
FRESH_PREFIX = "fresh-"  # marks a version that also applies to built-in code


def draw_version(*, fresh: bool = False) -> str:
    """Return a new ``run.code_version``. It starts with a letter, so ``--set`` needs no quotes."""
    return f"{FRESH_PREFIX if fresh else 'v'}{uuid4().hex[:12]}"


@dataclass
class Session:
    """Teacher functions, module factories, classes and a partitioner that exist only in memory.

    Attributes:
        arguments: The name of the argument that each snapshot was saved from, by its path.
        tables: The user's own DataFrame of each of its splits, and whether they named the columns.
        answers: The stores of what teacher functions have answered, by function and version.
        version: The ``run.code_version`` that this command uses if it needs one and none is stated.
    """

    functions: dict[str, Any] = field(default_factory=dict)
    modules: RunFunctions = field(default_factory=RunFunctions)
    classes: dict[str, type] = field(default_factory=dict)
    partition: Callable[..., Any] | None = None
    arguments: dict[str, str] = field(default_factory=dict)
    tables: dict[str, dict[str, tuple[Any, bool]]] = field(default_factory=dict)
    answers: dict[str, Any] = field(default_factory=dict)
    version: str = field(default_factory=draw_version)


_current: ContextVar[Session | None] = ContextVar("session", default=None)


def current_session() -> Session:
    """Return the Python objects passed to the active ``fedkd.run`` call, or an empty session."""
    return _current.get() or Session()


@contextmanager
def open_session(*, fresh: bool = False) -> Iterator[Session]:
    """Start a command, with a new version and no Python objects. ``fresh`` is ``--fresh``."""
    with _current.set(Session(version=draw_version(fresh=fresh))):
        yield current_session()
