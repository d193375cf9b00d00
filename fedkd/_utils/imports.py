"""Imports of optional dependencies."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from fedkd.errors import ModelError, expected


def import_optional(name: str, extra: str) -> Any:
    """Import an optional dependency, naming the extra to install if it is missing."""
    try:
        return import_module(name)
    except ImportError as error:
        remedy = f'pip install "fedkd[{extra}]"'
        raise ModelError(expected("package", name, "be installed", remedy)) from error
