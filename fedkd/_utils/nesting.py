"""Parsers of JSON and TOML that limit nesting, so that no later step overflows the stack."""

import json
import re
import tomllib
from collections.abc import Callable
from typing import Any

MAX_DEPTH = 100
_KEY_PART = r"""[ \t]*+(?:[\w-]++|"[^"\n]*+"|'[^'\n]*+')[ \t]*+"""
# `tomllib` needs quadratic time and memory for a dotted key.
_DEEP_KEY = re.compile(rf"(?:^|[\[{{,])(?:{_KEY_PART}\.){{{MAX_DEPTH + 1}}}", re.MULTILINE)


class NestingError(tomllib.TOMLDecodeError):
    """Values are nested too deeply. This is a ``ValueError``, as syntax errors are."""

    def __init__(self, msg: str = f"values are nested more than {MAX_DEPTH} levels deep"):
        super().__init__(msg, doc="", pos=0)
        self.args = (msg,)  # It has no position to show.


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML, or raise ``TOMLDecodeError``."""
    if _DEEP_KEY.search(text):
        raise NestingError
    values: dict[str, Any] = _parse(tomllib.loads, text)
    return values


def parse_json(text: str | bytes) -> Any:
    """Parse JSON, or raise ``ValueError``."""
    is_flat = isinstance(text, str) and text.count("[") + text.count("{") <= MAX_DEPTH
    return json.loads(text) if is_flat else _parse(json.loads, text)


def _parse(loads: Callable[[Any], Any], text: str | bytes) -> Any:
    try:
        values = loads(text)
    except RecursionError:
        raise NestingError from None
    level = [values] if isinstance(values, dict | list) else []
    for _ in range(MAX_DEPTH):
        if not level:
            break
        contents = (parent.values() if isinstance(parent, dict) else parent for parent in level)
        level = [item for items in contents for item in items if type(item) in (dict, list)]
    if level:
        raise NestingError
    return values
