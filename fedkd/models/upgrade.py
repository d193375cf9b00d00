"""Read the students and topic models that an earlier release saved or pickled.

A class that has gained an attribute adds it to old pickles in its ``__setstate__``.
"""

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any


def upgrade_metadata(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the contents of a ``fedkd.json`` as this release would write them.

    Every loader reads the result, so none needs to know an earlier form. No file is changed.

    Example:
        >>> upgrade_metadata({"kind": "module"})
        {'kind': 'module', 'max_batch_size': 64}
    """
    values = dict(stored)
    if values["kind"] == "module":  # 0.8.0 did not save the limit.
        values.setdefault("max_batch_size", 64)
    if values["kind"] == "personalized":  # Up to 0.14.0, they had neither.
        values = {"temperature": None, "new_classes": []} | values
    if values["kind"] == "topics":  # Up to 0.13.0, they read the markup of HTML.
        values.setdefault("literal", True)
    return values


def pickled_classes(home: str, *names: str) -> Callable[[str], Any]:
    """Return the ``__getattr__`` of a module in which old pickles look for classes of ``home``."""

    def find(name: str) -> Any:
        if name not in names:
            raise AttributeError(name)
        return getattr(import_module(home), name)

    return find
