"""Kinds of model, one file each and found by name, and the one loop that trains them."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from fedkd.errors import ScenarioError, expected
from fedkd.models.base import Classifier, Model, ModelKind
from fedkd.registry import Registry
from fedkd.scenario.tables import ModelSpec, TeacherSpec
from fedkd.validation import suggest

__all__ = [
    "MODELS",
    "Classifier",
    "Model",
    "ModelKind",
    "check_keys",
    "check_tables",
    "is_finished",
    "own_settings",
    "parse_model",
    "parse_teacher",
    "parse_teachers",
]

# Parties are processes of their own already, and tokenizers would warn of every fork.
os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")

MODELS = Registry(
    "fedkd.models",
    ModelKind,
    {
        "answers": "fedkd.models.answers:AnswersFile",
        "bow": "fedkd.models.bow:Bow",
        "callable": "fedkd.models.callable:FunctionTeacher",
        "encoder": "fedkd.models.encoder:Encoder",
        "endpoint": "fedkd.models.endpoint:EndpointTeacher",
        "frozen": "fedkd.models.frozen:FrozenTeacher",
        "mlp": "fedkd.models.mlp:Mlp",
        "prompt": "fedkd.models.prompt:PromptTeacher",
        "static": "fedkd.models.static:Static",
        "transformer": "fedkd.models.transformer:Transformer",
    },
    key="model",
)


def parse_teacher(table: ModelSpec, path: str) -> ModelKind:
    """Return the model that a table describes, every setting given or at its default.

    Keys that only other kinds have are left out: what is common to all teachers may meet an
    override of another kind.

    Args:
        table: a ``[student]`` table, or that of one party's teacher.
        path: how errors name the table, such as ``"student"``.

    Raises:
        ScenarioError: an unknown kind, key or value, or settings that do not fit together.
    """
    return MODELS.parse(own_settings(table.settings), path)


def parse_model(table: ModelSpec, path: str) -> Model:
    """Return a model that is to be trained; raises as :func:`parse_teacher`, and for all others."""
    model = parse_teacher(table, path)
    if not isinstance(model, Model):
        relation = "be a kind that is trained, not one that exists already"
        raise ScenarioError(expected(f"{path}.model", model.model, relation, "model = 'bow'"))
    return model


def parse_teachers(teacher: TeacherSpec, parties: Sequence[str]) -> tuple[ModelKind, ...]:
    """Return the model of each party, in their order; raises as :func:`parse_teacher` does."""
    models = []
    for index, name in enumerate(parties):
        path = "teacher"
        for number, override in enumerate(teacher.override):
            if override.holds_for(index, name):
                path = f"teacher.override.{number}"
        models.append(parse_teacher(teacher.for_party(index, name), path))
    return tuple(models)


def is_finished(kind: str) -> bool:
    """Whether a kind of teacher exists already, by its name; unknown kinds do not."""
    found = MODELS.find(kind)
    return found is not None and not issubclass(found, Model)


def check_tables(teacher: TeacherSpec, student: ModelSpec) -> None:
    """Check the student, and every teacher's table by itself, before parties are known.

    Raises:
        ScenarioError: an unknown kind, key or value, with its path: ``teacher.override.1.widths``;
            or a key of another kind than those that the table describes.
    """
    parse_model(student, "student")
    tables = {"teacher": teacher.settings} | {
        f"teacher.override.{number}": {"model": teacher.model} | override.settings
        for number, override in enumerate(teacher.override)
    }
    for path, table in tables.items():
        MODELS.check(own_settings(table), path)
    check_keys(student.settings, "student", {student.model})
    kinds = {table["model"] for table in tables.values()}
    for path, given in zip(tables, (None, *(o.model for o in teacher.override)), strict=True):
        check_keys(tables[path], path, {given} if given else kinds)


def check_keys(table: Mapping[str, Any], path: str, kinds: Collection[str]) -> None:
    """Raise :class:`ScenarioError` for a key that none of these kinds has, though others have it.

    Args:
        table: keys and values as written.
        path: how errors name the table.
        kinds: names of the kinds that it holds for, all of them known.
    """
    classes = filter(None, map(MODELS.find, sorted(kinds)))
    keys = {key: None for kind in classes for key in kind.model_fields}
    for key in table.keys() - keys:
        owners = [name for name, kind in MODELS.classes().items() if key in kind.model_fields]
        if owners:
            raise ScenarioError(
                f"Unknown key $key for model {' or '.join(map(repr, sorted(kinds)))}.",
                key=f"{path}.{key}",
                value=table[key],
                code="unknown_key",
                suggestion=suggest(key, keys),
                hint=f"`{key}` only applies to other models, such as {min(owners)!r}.",
            )


def own_settings(table: dict[str, Any]) -> dict[str, Any]:
    """Return a table without the keys that only other kinds have than the one it names."""
    kind = MODELS.find(table["model"])
    if kind is None or table.keys() <= kind.model_fields.keys():
        return table
    foreign = {key for other in MODELS.classes().values() for key in other.model_fields}
    return {key: table[key] for key in table if key in kind.model_fields or key not in foreign}
