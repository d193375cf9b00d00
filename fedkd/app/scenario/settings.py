"""Flatten and diff the scenario settings of runs."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_text_or_none

_ABSENT = "absent"
_IGNORED_KEYS = ("name", "seeds", "run", "sweep")  # These do not affect the metrics.


def read_scenario_values(file: Path) -> dict[str, Any]:
    """Parse a ``scenario.toml``, returning an empty dict if it is missing or corrupt."""
    try:
        return tomllib.loads(read_text_or_none(file) or "")
    except tomllib.TOMLDecodeError:
        return {}


def flatten_settings(scenario: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings that can affect results, as dotted keys with JSON-encoded values."""
    keys = flatten_keys({k: v for k, v in scenario.items() if k not in _IGNORED_KEYS})
    return {key: json.dumps(value, ensure_ascii=False, default=str) for key, value in keys}


def diff_settings(scenarios: Sequence[Mapping[str, str]]) -> dict[str, tuple[str, ...]]:
    """Map each key that differs between flattened scenarios to its value in each of them."""
    keys = dict.fromkeys(key for scenario in scenarios for key in scenario)
    values = {key: tuple(scenario.get(key, _ABSENT) for scenario in scenarios) for key in keys}
    return {key: row for key, row in values.items() if len(set(row)) > 1}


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
