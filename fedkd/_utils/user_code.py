"""The module factories and training steps that this machine knows, by name.

Jobs and saved models hold only names, which are looked up here and never imported. A function that
is passed to ``fedkd.run`` is called "name@tag", so that it cannot replace that of another call.
"""

import inspect
import pickle
from annotationlib import Format
from collections.abc import Callable, Mapping
from importlib import metadata
from typing import Any

from fedkd.errors import ArgumentError, ScenarioError

Function = Callable[..., Any]
ENTRY_POINT_GROUP = "fedkd.modules"
STOCK_TAG = "stock-"  # begins the tag of an estimator that consists of scikit-learn's own classes

_functions: dict[str, Function] = {}


def register[FunctionT: Function](function: FunctionT, name: str | None = None) -> FunctionT:
    """Let scenario files, jobs and saved models use a module factory or training step by name.

    Args:
        function: A function that returns an ``nn.Module``, a module class, or a training step.
        name: Its name, by default its ``__name__``. It replaces any earlier function of that name.

    Returns:
        The same function, so that this works as a decorator.

    Raises:
        ValueError: If ``function`` is not callable, or has no name.

    Example:
        >>> from torch import nn
        >>> @register
        ... def linear(num_features, num_classes):
        ...     return nn.Linear(num_features, num_classes)
    """
    name = name or getattr(function, "__name__", None)
    if not (callable(function) and name):
        message = "$key must be a named function or class, not $value."
        hint = "Use `@fedkd.register`, or `fedkd.register(function, 'name')`."
        raise ArgumentError(message, key="function", value=function, hint=hint)
    _functions[name] = function
    return function


def short_name(reference: str) -> str:
    """Return a function's name without any tag."""
    return reference.partition("@")[0]


def is_tagged_here(reference: str) -> bool:
    """Return whether this process has given a name its tag, unlike one from a job or a file."""
    return reference != short_name(reference) and reference in _functions


def is_stock_estimator(reference: str) -> bool:
    """Return whether a name stands for an estimator that its tag identifies completely."""
    return is_tagged_here(reference) and reference.partition("@")[2].startswith(STOCK_TAG)


def is_installed(name: str) -> bool:
    """Return whether an installed package provides a function of this name."""
    return bool(metadata.entry_points(group=ENTRY_POINT_GROUP, name=name))


def registered_functions() -> dict[str, Function]:
    """Return a copy of this process's functions, by name."""
    return dict(_functions)


def find_function(reference: str, key: str) -> Function:
    """Return a registered or installed function, or raise ``ScenarioError`` for setting ``key``."""
    name = short_name(reference)
    for candidate in (reference, name):
        if candidate in _functions:
            return _functions[candidate]
    for point in metadata.entry_points(group=ENTRY_POINT_GROUP, name=name):
        installed: Function = point.load()
        return register(installed, name)
    raise ScenarioError(
        "$key is $value, which is not registered on this machine.",
        key=key,
        value=name,
        code="unknown_name",
        hint=f"Call `fedkd.register(your_function, {name!r})`, in Python or in a plugin file.",
    )


class RunFunctions(dict[str, Function]):
    """The functions of one simulation, which its own workers register when they unpickle a task."""

    def __reduce__(self) -> tuple[Function, tuple[bytes]]:
        return _receive, (serialize(dict(self)),)


def serialize(value: object) -> bytes:
    """Pickle a value as Ray does, with the code of any lambdas and notebook cells."""
    import cloudpickle  # noqa: PLC0415  # only workers need it

    return bytes(cloudpickle.dumps(value))


def _receive(data: bytes) -> RunFunctions:
    functions = RunFunctions(pickle.loads(data))
    _functions.update(functions)
    return functions


def parameters_of(function: Callable[..., object]) -> Mapping[str, inspect.Parameter]:
    """Return a function's parameters, even if its annotations use names that do not exist yet."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF).parameters
