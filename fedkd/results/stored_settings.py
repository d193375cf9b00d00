"""Read and flatten the scenario settings of runs."""

import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_text_or_none


def read_scenario_values(file: Path) -> dict[str, Any]:
    """Parse a ``scenario.toml``, returning an empty dict if it is missing or corrupt."""
    try:
        return tomllib.loads(read_text_or_none(file) or "")
    except tomllib.TOMLDecodeError:
        return {}


def flatten_keys(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each leaf of nested tables with its dotted key, such as ``method.0.weights``."""
    items: Sequence[tuple[object, Any]] = ()
    if isinstance(value, dict):
        items = tuple(value.items())
    elif isinstance(value, list) and value and all(isinstance(item, dict) for item in value):
        items = tuple(enumerate(value))
    if not items:
        yield path, value
    for key, item in items:
        yield from flatten_keys(item, f"{path}.{key}" if path else str(key))
