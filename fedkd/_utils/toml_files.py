"""Validation of TOML files, with the line number of each invalid key."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import BaseModel, ValidationError

from fedkd._utils.config_errors import translate_errors
from fedkd.errors import FedkdError, ScenarioError


def validate_file[Config: BaseModel](
    model: type[Config],
    values: Mapping[str, Any],
    origin: str,
    text: str,
    *,
    overrides: Sequence[str] = (),
    error_type: type[FedkdError] = ScenarioError,
) -> Config:
    """Validate the contents of a TOML file, reporting each error with its key and line.

    Args:
        model: The configuration class of the whole file.
        values: The parsed contents, with any overrides applied.
        origin: The file name to show in errors.
        text: The TOML source, used to find line numbers.
        overrides: The applied ``key=value`` overrides, whose errors are not blamed on the file.
        error_type: The exception class to raise.
    """
    try:
        return model(**values)
    except ValidationError as cause:
        error = error_type.from_errors([translate_errors(cause.errors(), model)])
        raise _locate(error, origin, text, overrides) from cause


def _locate(error: FedkdError, origin: str, text: str, overrides: Sequence[str]) -> FedkdError:
    """Add the scenario file and line to each error not caused by a command-line override."""
    for leaf in error.flatten():
        location = leaf.key.split(".") if leaf.key else []
        if not is_overridden(location, overrides):
            leaf.file = origin
            leaf.line = find_line(text, location)
    return error


def is_overridden(location: Sequence[str], overrides: Sequence[str]) -> bool:
    """Return whether an override sets the key at ``location`` or one of its parents."""
    keys = (override.partition("=")[0].strip().split(".") for override in overrides)
    return any(list(location[: len(key)]) == key for key in keys)


def find_line(text: str, location: Sequence[str]) -> int | None:
    """Return the line number of a key path in TOML source, or of its closest existing parent.

    For example, ``["method", "1", "weights"]`` is looked up under the second ``[[method]]``.
    """
    lines = [line.split("#")[0].strip() for line in text.splitlines()]
    if not location:
        return None
    line = _find_top_level(lines, location[0])
    if line is None:
        return None
    table = location[0]
    for part in location[1:]:
        if part.isdecimal():
            repeats = [i for i in range(line, len(lines)) if lines[i] == lines[line]]
            if lines[line].startswith("[[") and int(part) < len(repeats):
                line = repeats[int(part)]
            continue
        key = re.compile(rf"(?:^\[*\s*(?:[\w-]+\.)*|[{{,]\s*){re.escape(part)}\b")
        inside = True  # within the parent table or one of its subtables
        for index in range(line, len(lines)):
            if index > line and lines[index].startswith("["):
                inside = table in lines[index]
            if inside and key.search(lines[index]):
                line = index
                table = part
                break
    return line + 1


def _find_top_level(lines: Sequence[str], name: str) -> int | None:
    """Return the index of a top-level key or table, ignoring keys of that name inside tables."""
    key = re.compile(rf"\[*\s*{re.escape(name)}\s*[.=\]]")
    in_table = False
    for index, line in enumerate(lines):
        is_header = line.startswith("[")
        in_table = in_table or is_header
        if (is_header or not in_table) and key.match(line):
            return index
    return None
