"""The keys of finished runs' scenarios, flat, so that runs can be told apart by them."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_text_or_none

_ABSENT = "absent"
_SAME_RESULTS = ("name", "seeds", "run", "sweep")  # tables and keys that change no figure


@dataclass(frozen=True)
class SettingDiff:
    """A key of the scenario in which runs differ, with its value in each of them."""

    key: str
    values: tuple[str, ...]


def read_scenario_values(file: Path) -> dict[str, Any]:
    """Return what a ``scenario.toml`` holds; nothing where it is missing or damaged."""
    try:
        return tomllib.loads(read_text_or_none(file) or "")
    except tomllib.TOMLDecodeError:
        return {}


def flatten_settings(scenario: Mapping[str, Any]) -> dict[str, str]:
    """Return the keys that can change a result as ``fedkd run --set`` takes them."""
    keys = flatten_keys({k: v for k, v in scenario.items() if k not in _SAME_RESULTS})
    return {key: json.dumps(value, ensure_ascii=False, default=str) for key, value in keys}


def diff_settings(scenarios: Sequence[Mapping[str, str]]) -> tuple[SettingDiff, ...]:
    """Return every key that does not say the same in all scenarios, which are flat."""
    keys = dict.fromkeys(key for scenario in scenarios for key in scenario)
    values = {key: tuple(scenario.get(key, _ABSENT) for scenario in scenarios) for key in keys}
    return tuple(SettingDiff(key, own) for key, own in values.items() if len(set(own)) > 1)


def flatten_keys(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every value of nested tables with its whole key, such as ``method.0.weights``."""
    items: Sequence[tuple[object, Any]] = ()
    if isinstance(value, dict):
        items = tuple(value.items())
    elif isinstance(value, list) and value and all(isinstance(item, dict) for item in value):
        items = tuple(enumerate(value))
    if not items:
        yield path, value
    for key, item in items:
        yield from flatten_keys(item, f"{path}.{key}" if path else str(key))
