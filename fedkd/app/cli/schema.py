"""``fedkd schema``: the scenario keys and their defaults, as text or JSON Schema."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from pydantic import BaseModel
from pydantic.json_schema import models_json_schema

from fedkd._utils.validation import nested_config_type
from fedkd.app.scenario.config import Scenario, TopicScenario
from fedkd.app.scenario.schema import format_key, format_schema
from fedkd.errors import ScenarioError, closest
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.methods import METHODS
from fedkd.models import MODELS, is_pretrained
from fedkd.topics.config import TopicsConfig
from fedkd.topics.method import TopicMethod

_MAX_NAMES = 12


def scenario_lines() -> Iterator[str]:
    """Yield the documentation of all scenario keys, including methods, mechanisms and models."""
    yield from format_schema(Scenario)
    yield "\n[topics]\n# Distill topic models. The keys that only classifiers use are then refused."
    yield from format_schema(TopicsConfig, "topics.")
    for tables, key, classes in (
        ("[[method]]", "name", _methods()),
        ("a mechanism", "name", MECHANISMS.built_in()),
        ("[teacher] and [student]", "model", _models(trainable=True)),
        ("[teacher]", "model", _models(trainable=False)),
    ):
        for name, kind in classes.items():
            if len(kind.model_fields) == 1:
                continue  # Its only key is its name.
            yield f'\n# keys of {tables} with {key} = "{name}"'
            yield from (line for line in format_schema(kind) if not line.startswith(f"{key} ="))


def explain_key(key: str) -> Iterator[str]:
    """Yield the documentation of every key or table that matches ``key``."""
    entries = _entries()
    query = key.strip("[]. ").lower()
    paths = [path for path in entries if path == query]
    paths = paths or [path for path in entries if path.endswith(f".{query}")]
    if not paths:
        names = dict.fromkeys([*entries, *(path.rpartition(".")[2] for path in entries)])
        raise ScenarioError(
            "Unknown scenario key $value.",
            key="key",
            value=key,
            suggestion=closest(query, names),
            hint="Run `fedkd schema` to list all keys.",
        )
    # Print a key only once if several classes share it.
    groups: dict[tuple[str, ...], list[str]] = {}
    for path in paths:
        for heading, lines in entries[path]:
            groups.setdefault(lines, []).append(heading)
    for index, (lines, headings) in enumerate(groups.items()):
        more = f" and {len(headings) - _MAX_NAMES} more" if len(headings) > _MAX_NAMES else ""
        yield from ([""] if index else [])
        yield f"# {', '.join(headings[:_MAX_NAMES])}{more}"
        yield from lines


def _entries() -> dict[str, list[tuple[str, tuple[str, ...]]]]:
    """Map the dotted path of every key and table to its (heading, documentation lines) pairs."""
    entries: dict[str, list[tuple[str, tuple[str, ...]]]] = {}

    def add(path: str, heading: str, lines: Iterable[str]) -> None:
        entries.setdefault(path, []).append((heading, tuple(lines)))

    # Both classes have the shared tables, and those of classification have all of their keys.
    for path, lines in (dict(_tables(TopicScenario, "")) | dict(_tables(Scenario, ""))).items():
        add(path, path, lines)
    for table, key, kinds in (
        ("method", "name", _methods()),
        ("privacy.mechanism", "name", MECHANISMS.built_in()),
        ("student", "model", _models(trainable=True)),
        ("teacher", "model", _models(trainable=True) | _models(trainable=False)),
    ):
        for name, kind in kinds.items():
            add(f"{table}.{name}", f'{table} with {key} = "{name}"', format_schema(kind))
            for path, lines in _tables(kind, f"{table}."):
                if path != f"{table}.{key}":
                    add(path, f'{path} ({key} = "{name}")', lines)
    return entries


def _tables(model: type[BaseModel], prefix: str) -> Iterator[tuple[str, list[str]]]:
    """Recursively yield the dotted path and documentation lines of each key in a table."""
    for name, field in model.model_fields.items():
        path = f"{prefix}{field.alias or name}"
        table = nested_config_type(field.annotation)
        if table is None:
            yield path, list(format_key(field.alias or name, field))
        else:
            yield path, list(format_schema(table, f"{path}."))
            yield from _tables(table, f"{path}.")


def json_schema() -> dict[str, Any]:
    """Return the scenario's JSON Schema, which TOML editors load through ``#:schema FILE``."""
    kinds, schema = models_json_schema([(Scenario, "validation"), (TopicScenario, "validation")])
    tables = schema["$defs"]
    models = _models(trainable=True)
    tables["MethodSpec"] = _tagged_union(schema, tables["MethodSpec"], "name", _methods())
    tables["MechanismSpec"] = _tagged_union(
        schema, tables["MechanismSpec"], "name", MECHANISMS.built_in()
    )
    tables["ModelSpec"] = _tagged_union(schema, tables["ModelSpec"], "model", models)
    teachers = models | _models(trainable=False)
    tables["TeacherSpec"] = _tagged_union(schema, tables["TeacherSpec"], "model", teachers)
    # Several sources are one client each, which makes [clients] optional.
    several_sources = {"properties": {"source": {"type": "array", "minItems": 2}}}
    several_sources_given = {"properties": {"data": {**several_sources, "required": ["source"]}}}
    for kind, _ in kinds:
        tables[kind.__name__]["required"].remove("clients")
    schema |= {
        "anyOf": list(kinds.values()),
        "if": several_sources_given,
        "else": {"required": ["clients"]},
    }
    return {"$schema": "http://json-schema.org/draft-07/schema#", **schema}


def _tagged_union(
    schema: dict[str, Any], table: dict[str, Any], key: str, kinds: Mapping[str, type[BaseModel]]
) -> dict[str, Any]:
    """Build the JSON Schema of a tagged union, in which ``key`` selects one of ``kinds``.

    Nested definitions are added to ``schema``. Unknown names, such as plugins, allow any keys.
    """
    alternatives = []
    for name, kind in kinds.items():
        variant = kind.model_json_schema(by_alias=True)
        for inner, definition in variant.pop("$defs", {}).items():
            schema["$defs"].setdefault(inner, definition)
        variant["properties"] = variant["properties"] | {
            other: value for other, value in table["properties"].items() if other != key
        }
        variant["properties"][key] = {
            "const": name,
            "description": variant.get("description", name),
        }
        is_default = table["properties"][key].get("default") == name
        variant["required"] = [*variant.get("required", []), *([] if is_default else [key])]
        alternatives.append(variant)
    others = {"properties": {key: {"not": {"enum": list(kinds)}}}, "required": [key]}
    return {"description": table["description"], "type": "object", "anyOf": [*alternatives, others]}


def _methods() -> dict[str, type[BaseModel]]:
    return {**METHODS.built_in(), "topics": TopicMethod}


def _models(*, trainable: bool) -> dict[str, type[BaseModel]]:
    return {
        name: kind for name, kind in MODELS.built_in().items() if is_pretrained(name) != trainable
    }
