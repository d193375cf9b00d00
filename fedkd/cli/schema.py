"""``fedkd schema``: every key of a scenario with its default, for people and for editors."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fedkd.errors import ScenarioError, closest, expected

if TYPE_CHECKING:
    from pydantic import BaseModel

_MAX_NAMES = 12


def schema(
    key: Annotated[
        str | None, typer.Argument(help="a key or table, such as labels.geometry or method.knot")
    ] = None,
    *,
    as_json: Annotated[
        bool, typer.Option("--json", help="all keys as JSON schema, for editors")
    ] = False,
) -> None:
    """List the keys of a scenario with their defaults, or explain one of them."""
    if as_json:
        typer.echo(json.dumps(json_schema(), indent=1, ensure_ascii=False))
    elif key is None:
        typer.echo("\n".join(scenario_lines()))
    else:
        typer.echo("\n".join(_explain_key(key)))


def scenario_lines() -> Iterator[str]:
    """Yield every key of a scenario, then those of each method, mechanism and kind of model."""
    from fedkd.scenario.config import Scenario
    from fedkd.scenario.schema import format_schema

    yield from format_schema(Scenario)
    for tables, key, classes in (
        ("[[method]]", "name", _methods()),
        ("a mechanism", "name", _mechanisms(private=True)),
        ("an output perturbation (no guarantee)", "name", _mechanisms(private=False)),
        ("[teacher] and [student]", "model", _models(pretrained=False)),
        ("[teacher]", "model", _models(pretrained=True)),
    ):
        for name, kind in classes.items():
            if len(kind.model_fields) == 1:
                continue  # it has no keys but its name
            yield f'\n# keys of {tables} with {key} = "{name}"'
            yield from (line for line in format_schema(kind) if not line.startswith(f"{key} ="))


def _explain_key(key: str) -> Iterator[str]:
    """Yield what is known of a key, wherever it may stand; of a table all that it holds."""
    entries = _entries()
    wanted = key.strip("[]. ").lower()
    paths = [path for path in entries if path == wanted]
    paths = paths or [path for path in entries if path.endswith(f".{wanted}")]
    if not paths:
        names = dict.fromkeys([*entries, *(path.rpartition(".")[2] for path in entries)])
        close = closest(wanted, names)
        remedy = f"{f'{close!r}, or ' if close else ''}`fedkd schema`, which lists all"
        raise ScenarioError(expected("key", key, "be a key of a scenario", remedy))
    # Kinds that share a key share its line, so each line is told once.
    alike: dict[tuple[str, ...], list[str]] = {}
    for path in paths:
        for where, lines in entries[path]:
            alike.setdefault(lines, []).append(where)
    for number, (lines, places) in enumerate(alike.items()):
        more = f" and {len(places) - _MAX_NAMES} more" if len(places) > _MAX_NAMES else ""
        yield from ([""] if number else [])
        yield f"# {', '.join(places[:_MAX_NAMES])}{more}"
        yield from lines


def _entries() -> dict[str, list[tuple[str, tuple[str, ...]]]]:
    """Return every key and table by its path, with the places where it may stand and its lines."""
    from fedkd.scenario.config import Scenario
    from fedkd.scenario.schema import format_schema

    found: dict[str, list[tuple[str, tuple[str, ...]]]] = {}

    def add(path: str, where: str, lines: Iterable[str]) -> None:
        found.setdefault(path, []).append((where, tuple(lines)))

    for path, lines in _tables(Scenario, ""):
        add(path, path, lines)
    for table, key, kinds in (
        ("method", "name", _methods()),
        ("privacy.mechanism", "name", _mechanisms()),
        ("student", "model", _models(pretrained=False)),
        ("teacher", "model", _models(pretrained=False) | _models(pretrained=True)),
    ):
        for name, kind in kinds.items():
            add(f"{table}.{name}", f'{table} with {key} = "{name}"', format_schema(kind))
            for path, lines in _tables(kind, f"{table}."):
                if path != f"{table}.{key}":
                    add(path, f'{path} ({key} = "{name}")', lines)
    return found


def _tables(model: type[BaseModel], prefix: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the path of every key below a table, and its lines."""
    from fedkd.scenario.schema import format_key, format_schema
    from fedkd.validation import nested_config_type

    for name, field in model.model_fields.items():
        path = f"{prefix}{field.alias or name}"
        table = nested_config_type(field.annotation)
        if table is None:
            yield path, list(format_key(field.alias or name, field))
        else:
            yield path, list(format_schema(table, f"{path}."))
            yield from _tables(table, f"{path}.")


def json_schema() -> dict[str, Any]:
    """Return all keys as JSON schema, which editors of TOML read (``#:schema FILE``)."""
    from fedkd.scenario.config import Scenario

    schema = Scenario.model_json_schema(by_alias=True)
    tables, models = schema["$defs"], _models(pretrained=False)
    tables["MethodSpec"] = _one_of_kinds(schema, tables["MethodSpec"], "name", _methods())
    tables["MechanismSpec"] = _one_of_kinds(schema, tables["MechanismSpec"], "name", _mechanisms())
    tables["ModelSpec"] = _one_of_kinds(schema, tables["ModelSpec"], "model", models)
    teachers = models | _models(pretrained=True)
    tables["TeacherSpec"] = _one_of_kinds(schema, tables["TeacherSpec"], "model", teachers)
    return {"$schema": "http://json-schema.org/draft-07/schema#", **schema}


def _one_of_kinds(
    schema: dict[str, Any], table: dict[str, Any], key: str, kinds: Mapping[str, type[BaseModel]]
) -> dict[str, Any]:
    """Return a table whose keys depend on the class that it names; others' classes have any.

    Args:
        schema: the whole one, which takes up the tables inside these.
        table: the open table.
        key: the one that names the class.
        kinds: classes by name.
    """
    alternatives = []
    for name, kind in kinds.items():
        own = kind.model_json_schema(by_alias=True)
        schema["$defs"] |= {
            inner: value
            for inner, value in own.pop("$defs", {}).items()
            if inner not in schema["$defs"]
        }
        own["properties"] = own["properties"] | {
            other: value for other, value in table["properties"].items() if other != key
        }
        own["properties"][key] = {"const": name, "description": own.get("description", name)}
        is_default = table["properties"][key].get("default") == name
        own["required"] = [*own.get("required", []), *([] if is_default else [key])]
        alternatives.append(own)
    others = {"properties": {key: {"not": {"enum": list(kinds)}}}, "required": [key]}
    return {"description": table["description"], "type": "object", "anyOf": [*alternatives, others]}


def _methods() -> dict[str, type[BaseModel]]:
    from fedkd.methods import METHODS
    from fedkd.topics.method import TopicMethod

    return {**METHODS.built_in(), "topics": TopicMethod}


def _mechanisms(*, private: bool | None = None) -> dict[str, type[BaseModel]]:
    from fedkd.privacy.mechanisms import MECHANISMS

    kinds = MECHANISMS.built_in().items()
    return {name: kind for name, kind in kinds if private in (None, kind.unit is not None)}


def _models(*, pretrained: bool) -> dict[str, type[BaseModel]]:
    """Return the kinds of models that are trained, or those that clients have already."""
    from fedkd.models import MODELS, is_pretrained

    return {
        name: kind for name, kind in MODELS.built_in().items() if is_pretrained(name) == pretrained
    }
