"""Plain-text configuration reference, generated from the pydantic models."""

from __future__ import annotations

import json
import textwrap
import types
import typing
from collections.abc import Iterator
from typing import Any, Literal, Union, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from fedkd._utils.validation import nested_config_type

WIDTH = 80
COLUMN = 30


def format_schema(model: type[BaseModel], prefix: str = "") -> Iterator[str]:
    """Yield ``key = default  # type: description`` for each key, followed by the nested tables.

    ``prefix`` is the key path of ``model``, with a trailing dot.
    """
    tables: list[tuple[str, type[BaseModel], FieldInfo]] = []
    for name, field in model.model_fields.items():
        key = field.alias or name
        table = nested_config_type(field.annotation)
        if table is None:
            yield from format_key(key, field)
        else:
            tables.append((f"{prefix}{key}", table, field))
    for path, table, field in tables:
        yield ""
        yield f"[[{path}]]" if is_list(field.annotation) else f"[{path}]"
        description = field.description or (table.__doc__ or "").strip().splitlines()[0]
        yield from textwrap.wrap(description, WIDTH, initial_indent="# ", subsequent_indent="# ")
        yield from format_schema(table, f"{path}.")


def format_key(key: str, field: FieldInfo) -> Iterator[str]:
    """Yield the lines for one key: its default, with the description wrapped next to it."""
    head = f"{key} = {'(required)' if field.is_required() else format_default(field)}"
    description = f"{type_name(field.annotation)}: {field.description or key}"
    lines = textwrap.wrap(description, WIDTH - COLUMN - 2, break_on_hyphens=False)
    if len(head) >= COLUMN:
        yield from textwrap.wrap(head, WIDTH, subsequent_indent="  ")
        head = ""
    for line in lines:
        yield f"{head:<{COLUMN}}# {line}"
        head = ""


def format_default(field: FieldInfo) -> str:
    """Format a key's default value as TOML, or as ``(absent)`` if it has none.

    A default in ``json_schema_extra`` takes precedence, for keys that the scenario resolves.
    """
    value = field.get_default(call_default_factory=False)
    if isinstance(field.json_schema_extra, dict):
        value = field.json_schema_extra.get("default", value)
    if value is PydanticUndefined or value is None:
        return "(absent)"
    if isinstance(value, bool | str):
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, tuple):
        return str(list(value))
    return str(value)


def is_list(annotation: Any) -> bool:
    """Return whether a type annotation contains a tuple, which is an array in TOML."""
    return get_origin(annotation) is tuple or any(map(is_list, get_args(annotation)))


def type_name(annotation: Any) -> str:
    """Describe a type annotation in TOML terms, such as ``string | list of string``."""
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Literal:
        return " | ".join(str(argument) for argument in arguments)
    if origin in (Union, types.UnionType):
        return " | ".join(type_name(a) for a in arguments if a is not type(None))
    if origin is typing.Annotated:
        return type_name(arguments[0])
    if origin is tuple:
        return f"list of {type_name(arguments[0])}"
    if origin is dict:
        return "table"
    scalars = {int: "integer", str: "string", bool: "true | false", float: "number"}
    is_scalar = isinstance(annotation, type) and annotation in scalars
    return scalars[annotation] if is_scalar else str(annotation)
