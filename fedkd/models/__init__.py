"""The models that serve as teachers and students, with their training, saving and export.

Start at :mod:`.base`, which has the interfaces. This module finds a model type by its name in a
scenario, and validates its settings. The types are in :mod:`.tabular`, :mod:`.bow`, :mod:`.hf` and
:mod:`.vision`. :mod:`.modules` wraps a user's PyTorch module, and :mod:`.teachers` a pretrained
model. :mod:`.training` has the training loop.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from fedkd._utils.config_errors import suggest
from fedkd._utils.registry import Registry
from fedkd.errors import ScenarioError
from fedkd.models.base import Classifier, EstimatorModel, ModelConfig, TrainableModel
from fedkd.models.spec import ModelSpec, TeacherSpec

__all__ = [
    "MODELS",
    "Classifier",
    "ModelConfig",
    "TrainableModel",
    "can_anchor",
    "check_keys",
    "check_model_specs",
    "filter_settings",
    "is_deep",
    "is_fine_tuned",
    "is_pretrained",
    "is_trainable",
    "parse_model",
    "parse_teacher",
    "parse_teachers",
    "refuse_teacher_encoder",
]

MODELS = Registry(
    "fedkd.models",
    ModelConfig,
    {
        "backbone": "fedkd.models.vision.backbone:BackboneModel",
        "bow": "fedkd.models.bow.model:BagOfWords",
        "callable": "fedkd.models.teachers.callable:CallableTeacher",
        "cnn": "fedkd.models.vision.cnn:CNN",
        "encoder": "fedkd.models.hf.encoder:EncoderModel",
        "frozen": "fedkd.models.teachers.frozen:FrozenTeacher",
        "mlp": "fedkd.models.tabular.mlp:MLP",
        "module": "fedkd.models.modules.model:ModuleModel",
        "sklearn": "fedkd.models.tabular.estimator:SklearnModel",
        "transformer": "fedkd.models.hf.transformer:Transformer",
    },
    key="model",
)


def parse_teacher(spec: ModelSpec, path: str) -> ModelConfig:
    """Validate the config of a teacher or student model and fill in its defaults.

    Keys that only apply to other model types are ignored, because an override that switches the
    model type inherits them from ``[teacher]``.

    Args:
        spec: The ``[student]`` table or the settings of one client's teacher.
        path: Key path of the table for error messages, such as ``"student"``.

    Raises:
        ScenarioError: If the model type or a key is unknown, or a value is invalid.
    """
    return MODELS.parse(filter_settings(spec.settings), path)


def parse_model(spec: ModelSpec, path: str) -> TrainableModel:
    """Validate a model config and fill in its defaults, rejecting inference-only models."""
    model = parse_teacher(spec, path)
    student = model.as_student()
    if student is None:
        message = "$key must be a model such as 'bow' or 'mlp', but $value is only a teacher."
        raise ScenarioError(message, key=f"{path}.model", value=model.model)
    return student


def parse_teachers(teacher: TeacherSpec, clients: Sequence[str]) -> tuple[ModelConfig, ...]:
    """Return the validated teacher configuration of each client, with overrides applied."""
    return tuple(
        parse_teacher(teacher.for_client(index, name), teacher.table_key(index, name))
        for index, name in enumerate(clients)
    )


def is_pretrained(kind: str) -> bool:
    """Return whether ``kind`` names a registered teacher type that fedkd does not train."""
    return not issubclass(MODELS.find(kind) or TrainableModel, TrainableModel | EstimatorModel)


def is_trainable(kind: str) -> bool:
    """Return whether the model type ``kind`` learns by gradient descent."""
    return issubclass(MODELS.find(kind) or TrainableModel, TrainableModel)


def is_deep(spec: ModelSpec) -> bool:
    """Return :attr:`TrainableModel.is_deep` for a table, which may be incomplete or invalid."""
    model = _unvalidated(spec)
    return model is not None and model.is_deep


def is_fine_tuned(spec: ModelSpec) -> bool:
    """Return :attr:`TrainableModel.is_fine_tuned` for a table, which may be invalid."""
    model = _unvalidated(spec)
    return model is not None and model.is_fine_tuned


def _unvalidated(spec: ModelSpec) -> TrainableModel | None:
    kind = MODELS.find(spec.model)
    if kind is None or not issubclass(kind, TrainableModel):
        return None
    return kind.model_construct(**spec.settings)


def can_anchor(teacher: ModelSpec, path: str = "teacher") -> bool:
    """Return whether a teacher can take part in anchored rounds. If not, it predicts once.

    Raises:
        ScenarioError: If an estimator's settings, at the key ``path``, are invalid.

    Example:
        >>> can_anchor(ModelSpec(model="sklearn")), can_anchor(ModelSpec(model="frozen"))
        (True, False)
    """
    if is_pretrained(teacher.model):  # Its settings may only be complete on its client.
        return False
    if is_trainable(teacher.model):
        return True
    estimator = parse_teacher(teacher, path)
    return isinstance(estimator, EstimatorModel) and estimator.can_anchor


def check_model_specs(teacher: TeacherSpec, student: ModelSpec) -> None:
    """Validate the student, teacher and teacher override tables before the clients are known.

    Raises:
        ScenarioError: If a model type, key or value is invalid.
    """
    parse_model(student, "student")
    tables = {"teacher": teacher.settings} | {
        f"teacher.override.{position}": {"model": teacher.settings["model"]} | override.settings
        for position, override in enumerate(teacher.override)
    }
    for path, table in tables.items():
        MODELS.check(filter_settings(table), path)
    check_keys(student.settings, "student", {student.model})
    kinds = {table["model"] for table in tables.values()}
    for path, given in zip(tables, (None, *(o.model for o in teacher.override)), strict=True):
        check_keys(tables[path], path, {given} if given else kinds)


def check_keys(table: Mapping[str, Any], path: str, kinds: Collection[str]) -> None:
    """Raise :class:`ScenarioError` if a config option belongs only to models not in ``kinds``."""
    if path != "student" and "bow" in kinds:
        refuse_teacher_encoder({**table, "model": "bow"}, path)
    classes = list(filter(None, map(MODELS.find, sorted(kinds))))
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


def refuse_teacher_encoder(table: Mapping[str, Any], path: str) -> None:
    """Raise :class:`ScenarioError` if the teacher at ``path`` is a bag of words with an encoder."""
    if table["model"] == "bow" and table.get("encoder"):
        raise ScenarioError(
            "$key is $value, but only a student reads an encoder beside its words.",
            key=f"{path}.encoder",
            value=table["encoder"],
            code="unused_key",
            hint="Remove it. `student.encoder` alone makes the clients use that encoder.",
        )


def filter_settings(table: dict[str, Any]) -> dict[str, Any]:
    """Drop the config options that only apply to model types other than ``table["model"]``."""
    kind = MODELS.find(table["model"])
    if kind is None or table.keys() <= kind.model_fields.keys():
        return table
    foreign = {key for other in MODELS.classes().values() for key in other.model_fields}
    return {key: table[key] for key in table if key in kind.model_fields or key not in foreign}
