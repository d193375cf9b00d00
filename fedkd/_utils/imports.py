"""Imports of optional dependencies."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from fedkd.errors import ModelError


def import_optional(name: str, extra: str) -> Any:
    """Import an optional dependency, naming the extra to install if it is missing.

    Raises:
        ModelError: If the package is not installed.
    """
    try:
        return import_module(name)
    except ImportError as error:
        message = "Package $value is not installed."
        hint = f'Run `pip install "fedkd[{extra}]"`.'
        raise ModelError(message, value=name, code="missing_package", hint=hint) from error
