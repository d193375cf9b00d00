"""Compare the architectures in two models' settings, and choose the one that the rounds train."""

from collections.abc import Callable, Sequence
from typing import Any

from fedkd.config import changed_settings
from fedkd.errors import abridge
from fedkd.models.base import EstimatorModel, ModelConfig, StepConfig, TrainableModel

_TRAINING_KEYS = {
    *TrainableModel.model_fields,
    *vars(StepConfig()),
    *("min_steps", "solver", "l2_strength", "gradient_checkpointing", "dtype"),
    *("eval_batch_size", "eval_batch_tokens", "frozen_layers"),
} - {"model"}
# These decide how much time and memory a round takes, so they are the client's to choose.
_BUDGET_KEYS = ("batch_size", "max_steps", "num_microbatches")
_CODE_KEYS = ("estimator", "factory", "function")  # "module:function@tag", or a class's name
_MAX_VALUE_LENGTH = 60
_KINDS = {
    "mlp": "MLP",
    "cnn": "CNN",
    "bow": "bag of words",
    "encoder": "text encoder",
    "backbone": "image encoder",
}


def has_same_architecture(teacher: ModelConfig, student: ModelConfig) -> bool:
    """Return whether a teacher can start from the student's weights, in whichever precision.

    >>> from fedkd.models.tabular.mlp import MLP
    >>> [has_same_architecture(m, MLP()) for m in (MLP(epochs=5), MLP(hidden_sizes=()))]
    [True, False]
    """
    # The head of a bag of words' encoder only joins it after the rounds.
    ignored = _TRAINING_KEYS | {"encoder"} if student.model == "bow" else _TRAINING_KEYS
    first, second = (model.model_dump(exclude=ignored) for model in (teacher, student))
    return first == second


def round_model[TeacherT: ModelConfig](
    teacher: TeacherT, student: TrainableModel
) -> TeacherT | TrainableModel:
    """Return the settings of the model that a client trains in anchored rounds.

    ========================================  ==================================================
    The client's teacher                      The rounds train
    ========================================  ==================================================
    has the student's architecture            the student, with the teacher's hyperparameters
    is another fine-tuned network             the student, with the student's learning rate
    is another deep network from scratch      likewise, if the student is such a network too
    is anything else, e.g. a frozen encoder   a new teacher, as a correction to the student
    ========================================  ==================================================

    A correction starts from nothing in each round. That is cheap for a head on frozen features. For
    a fine-tuned network, it took several times as long as training a smaller student, and was no
    more accurate. A CNN's correction was less accurate. Such teachers only predict once.

    Args:
        teacher: The client's settings.
        student: The job's settings. The client computes in this ``dtype`` if it trains the student.

    Returns:
        Settings that equal ``teacher``, unless the rounds train the student in its place.

    Example:
        >>> from fedkd.models.hf.transformer import Transformer
        >>> teacher = Transformer(name="large", batch_size=4)
        >>> trained = round_model(teacher, Transformer(name="small"))
        >>> trained.name, trained.batch_size
        ('small', 4)
    """
    own = dict(teacher)
    if has_same_architecture(teacher, student):
        return teacher.model_copy(update={key: x for key, x in student if key == "dtype"})
    if not isinstance(teacher, TrainableModel):
        return teacher
    if not (teacher.is_fine_tuned or are_deep_from_scratch(teacher, student)):
        return teacher
    if not (student.model == teacher.model and student.is_fine_tuned):
        own["batch_size"] = teacher.samples_per_step  # Such a student's batch cannot be left unset.
    shared = own.keys() & dict(student).keys() & {*_BUDGET_KEYS}
    return student.model_copy(update={key: own[key] for key in shared})


def are_deep_from_scratch(*models: ModelConfig) -> bool:
    """Return whether all models are deep networks that fedkd does not know to be pretrained."""
    return all(isinstance(m, TrainableModel) and m.is_deep and not m.is_fine_tuned for m in models)


def is_replaced_in_rounds(teacher: ModelConfig, student: TrainableModel) -> bool:
    """Return whether anchored rounds train the student, although the teacher is another model."""
    trained = round_model(teacher, student)
    return has_same_architecture(trained, student) and not has_same_architecture(teacher, student)


def describe_round_model(teacher: ModelConfig, student: TrainableModel) -> str:
    """Say what a client trains in anchored rounds, for ``check`` and the review of a job."""
    own, shared = name_models([teacher, student])
    if has_same_architecture(teacher, student):
        return f"the rounds continue training the student, {shared}"
    if is_replaced_in_rounds(teacher, student):
        return (
            f"the teacher, {own}, predicts only in round 1. Later rounds train the student, "
            f"{shared}, in its place"
        )
    return f"each round trains a new {own} as a correction to the student, {shared}"


def name_models(
    models: Sequence[ModelConfig], mask: Callable[[dict[str, Any]], dict[str, Any]] = dict
) -> list[str]:
    """Name each model by its type, and by the settings in which the models of that type differ.

    If they do not differ, the name has the settings that are not defaults. Hyperparameters of
    training are left out.

    Args:
        models: The models that are shown together.
        mask: Removes from a model's settings what must not be shown, such as local paths.

    Example:
        >>> from fedkd.models.tabular.mlp import MLP
        >>> name_models([MLP(hidden_sizes=(8, 8)), MLP(hidden_sizes=(), epochs=5)])
        ['mlp (hidden_sizes=[8, 8])', 'mlp (hidden_sizes=[])']
        >>> name_models([MLP(), MLP(epochs=5)])
        ['mlp', 'mlp']
    """
    tables = [mask(_architecture(model)) for model in models]
    first: dict[str, dict[str, Any]] = {}
    differing: dict[str, set[str]] = {}
    for model, table in zip(models, tables, strict=True):
        other = first.setdefault(model.model, table)
        differing.setdefault(model.model, set()).update(k for k in table if table[k] != other[k])
    names = []
    for model, table in zip(models, tables, strict=True):
        shown = differing[model.model] or changed_settings(dict(model), type(model)).keys()
        parts = [
            _format_setting(key, value)
            for key, value in table.items()
            if value not in (None, {}) and (key in shown or key in ("name", *_CODE_KEYS))
        ]
        names.append(f"{model.model} ({', '.join(parts)})" if parts else model.model)
    return names


def name_kind(model: ModelConfig) -> str:
    """Name a model for a newcomer, without settings or paths.

    Example:
        >>> from fedkd.models.tabular.mlp import MLP
        >>> name_kind(MLP(hidden_sizes=(8, 8)))
        'MLP'
    """
    if not isinstance(model, TrainableModel | EstimatorModel):
        return "already trained"
    settings = _architecture(model)
    for key in _CODE_KEYS:
        if settings.get(key):
            return _format_setting(key, settings[key])
    if model.model == "cnn" and settings.get("channels") == []:
        return _KINDS["mlp"]
    return _KINDS.get(model.model, model.model)


def _architecture(model: ModelConfig) -> dict[str, Any]:
    """Return the settings that say which model it is, rather than how it is trained or queried."""
    if isinstance(model, TrainableModel | EstimatorModel):
        return model.model_dump(mode="json", exclude={"model", *_TRAINING_KEYS})
    return model.model_dump(mode="json", include={"name", *_CODE_KEYS})


def _format_setting(key: str, value: object) -> str:
    if key in _CODE_KEYS:
        return str(value).partition("@")[0].rpartition(":")[2]
    return str(value) if key == "name" else f"{key}={abridge(str(value), _MAX_VALUE_LENGTH)}"
