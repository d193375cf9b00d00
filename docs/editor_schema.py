"""Generate the scenario's JSON Schema, which ``fedkd init`` copies and ``fedkd schema`` prints.

The package ships the result, since building it imports every model, and PyTorch with them.
"""

import json
from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel
from pydantic.json_schema import models_json_schema

from fedkd.algorithms import ALGORITHMS
from fedkd.app.cli.init_file import BUNDLED_SCHEMA
from fedkd.app.scenario.algorithm import UnnamedRounds
from fedkd.app.scenario.config import Scenario, TopicScenario
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.methods import METHODS
from fedkd.models import MODELS, is_pretrained
from fedkd.models.spec import TEXT_MODEL
from fedkd.topics.method import TopicMethod

PAGE = BUNDLED_SCHEMA


def render() -> str:
    """Return the text of the schema's file."""
    return json.dumps(json_schema(), indent=1, ensure_ascii=False) + "\n"


def json_schema() -> dict[str, Any]:
    """Return the scenario's JSON Schema, which TOML editors load through ``#:schema FILE``."""
    kinds, schema = models_json_schema([(Scenario, "validation"), (TopicScenario, "validation")])
    tables = schema["$defs"]
    models = _models(trainable=True)
    tables["MethodSpec"] = _tagged_union(schema, tables["MethodSpec"], "name", _methods())
    algorithms = _tagged_union(schema, tables["AlgorithmSpec"], "name", ALGORITHMS.built_in())
    unnamed = UnnamedRounds.model_json_schema()
    del unnamed["properties"]["name"]
    algorithms["anyOf"].append(unnamed)
    tables["AlgorithmSpec"] = algorithms
    tables["MechanismSpec"] = _tagged_union(
        schema, tables["MechanismSpec"], "name", MECHANISMS.built_in()
    )
    tables["ModelSpec"] = _tagged_union(schema, tables["ModelSpec"], "model", models, TEXT_MODEL)
    teachers = models | _models(trainable=False)
    tables["TeacherSpec"] = _tagged_union(
        schema, tables["TeacherSpec"], "model", teachers, TEXT_MODEL
    )
    # Several sources are one client each, which makes [clients] optional.
    several_sources = {"properties": {"source": {"type": "array", "minItems": 2}}}
    several_sources_given = {"properties": {"data": {**several_sources, "required": ["source"]}}}
    for key in ("data", "method"):  # A topic scenario fills these in.
        tables[TopicScenario.__name__]["required"].remove(key)
    for kind, _ in kinds:
        tables[kind.__name__]["required"].remove("clients")
        keys = tables[kind.__name__]["properties"]
        listed = keys["algorithm"]  # A single table is a list of one.
        keys["algorithm"] = {
            "description": listed["description"],
            "anyOf": [listed, listed["items"]],
        }
    schema |= {
        "anyOf": list(kinds.values()),
        "if": several_sources_given,
        "else": {"required": ["clients"]},
    }
    return {"$schema": "http://json-schema.org/draft-07/schema#", **schema}


def _tagged_union(
    schema: dict[str, Any],
    table: dict[str, Any],
    key: str,
    kinds: Mapping[str, type[BaseModel]],
    unnamed: str = "",
) -> dict[str, Any]:
    """Build the JSON Schema of a tagged union, in which ``key`` selects one of ``kinds``.

    Nested definitions are added to ``schema``. Unknown names, such as plugins, allow any keys.
    A table without ``key`` has the keys of the kind ``unnamed``.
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
        is_default = name == unnamed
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
