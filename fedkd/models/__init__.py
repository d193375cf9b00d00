"""Kinds of model, one file each and found by name, and the one loop that trains them."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from fedkd.errors import ScenarioError, expected
from fedkd.models.base import Classifier, ModelConfig, TrainableModel
from fedkd.registry import Registry
from fedkd.scenario.config import ModelSpec, TeacherSpec
from fedkd.validation import suggest

__all__ = [
    "MODELS",
    "Classifier",
    "ModelConfig",
    "TrainableModel",
    "check_keys",
    "check_model_specs",
    "filter_settings",
    "is_pretrained",
    "parse_model",
    "parse_teacher",
    "parse_teachers",
]

# Clients are processes of their own already, and tokenizers would warn of every fork.
os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")

MODELS = Registry(
    "fedkd.models",
    ModelConfig,
    {
        "predictions": "fedkd.teachers.predictions_file:PredictionsFileTeacher",
        "bow": "fedkd.models.bow.config:BagOfWords",
        "callable": "fedkd.teachers.callable:CallableTeacher",
        "encoder": "fedkd.models.hf.encoder:EncoderModel",
        "endpoint": "fedkd.teachers.endpoint:EndpointTeacher",
        "frozen": "fedkd.teachers.frozen:FrozenTeacher",
        "mlp": "fedkd.models.mlp.config:MLP",
        "prompt": "fedkd.teachers.prompt:CausalLMTeacher",
        "static": "fedkd.models.hf.static:StaticEmbeddingModel",
        "transformer": "fedkd.models.hf.transformer:Transformer",
    },
    key="model",
)


def parse_teacher(spec: ModelSpec, path: str) -> ModelConfig:
    """Return the model that a table describes, every setting given or at its default.

    Keys that only other kinds have are left out: what is common to all teachers may meet an
    override of another kind.

    Args:
        spec: a ``[student]`` table, or that of one client's teacher.
        path: how errors name the table, such as ``"student"``.

    Raises:
        ScenarioError: an unknown kind, key or value, or settings that do not fit together.
    """
    return MODELS.parse(filter_settings(spec.settings), path)


def parse_model(spec: ModelSpec, path: str) -> TrainableModel:
    """Return a model that is to be trained; raises as :func:`parse_teacher`, and for all others."""
    model = parse_teacher(spec, path)
    if not isinstance(model, TrainableModel):
        relation = "be a kind that is trained, not one that exists already"
        raise ScenarioError(expected(f"{path}.model", model.model, relation, "model = 'bow'"))
    return model


def parse_teachers(teacher: TeacherSpec, clients: Sequence[str]) -> tuple[ModelConfig, ...]:
    """Return the model of each client, in their order; raises as :func:`parse_teacher` does."""
    models = []
    for index, name in enumerate(clients):
        path = "teacher"
        for number, override in enumerate(teacher.override):
            if override.applies_to(index, name):
                path = f"teacher.override.{number}"
        models.append(parse_teacher(teacher.for_client(index, name), path))
    return tuple(models)


def is_pretrained(kind: str) -> bool:
    """Whether a kind of teacher exists already, by its name; unknown kinds do not."""
    found = MODELS.find(kind)
    return found is not None and not issubclass(found, TrainableModel)


def check_model_specs(teacher: TeacherSpec, student: ModelSpec) -> None:
    """Check the student, and every teacher's table by itself, before clients are known.

    Raises:
        ScenarioError: an unknown kind, key or value, with its path: ``teacher.override.1.hidden_sizes``;
            or a key of another kind than those that the table describes.
    """
    parse_model(student, "student")
    tables = {"teacher": teacher.settings} | {
        f"teacher.override.{number}": {"model": teacher.model} | override.settings
        for number, override in enumerate(teacher.override)
    }
    for path, table in tables.items():
        MODELS.check(filter_settings(table), path)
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


def filter_settings(table: dict[str, Any]) -> dict[str, Any]:
    """Return a table without the keys that only other kinds have than the one it names."""
    kind = MODELS.find(table["model"])
    if kind is None or table.keys() <= kind.model_fields.keys():
        return table
    foreign = {key for other in MODELS.classes().values() for key in other.model_fields}
    return {key: table[key] for key in table if key in kind.model_fields or key not in foreign}
