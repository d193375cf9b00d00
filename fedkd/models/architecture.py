"""Compare the architectures in two models' settings, and choose the one that the rounds train."""

from __future__ import annotations

from typing import TypeVar

from fedkd.models.base import ModelConfig, StepConfig, TrainableModel

TeacherT = TypeVar("TeacherT", bound=ModelConfig)

_TRAINING_KEYS = {
    *TrainableModel.model_fields,
    *vars(StepConfig()),
    *("min_steps", "solver", "l2_strength", "gradient_checkpointing", "dtype"),
    *("eval_batch_size", "eval_batch_tokens"),
} - {"model"}
# These decide how much time and memory a round takes, so they are the client's to choose.
_BUDGET_KEYS = ("batch_size", "max_steps", "num_microbatches")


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


def round_model(teacher: TeacherT, student: TrainableModel) -> TeacherT | TrainableModel:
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
    shared = own.keys() & dict(student).keys() & {*_BUDGET_KEYS}
    return student.model_copy(update={key: own[key] for key in shared})


def are_deep_from_scratch(*models: ModelConfig) -> bool:
    """Return whether all models are deep networks that fedkd does not know to be pretrained."""
    return all(isinstance(m, TrainableModel) and m.is_deep and not m.is_fine_tuned for m in models)


def describe_round_model(teacher: ModelConfig, student: TrainableModel) -> str:
    """Say what a client trains in anchored rounds, for ``check`` and the review of a job."""
    if has_same_architecture(teacher, student):
        return f"the rounds continue training the student, {_name(student)}"
    if has_same_architecture(round_model(teacher, student), student):
        return (
            f"the teacher, {_name(teacher)}, predicts once. The rounds then continue training the "
            f"student, {_name(student)}, in its place"
        )
    return f"each round trains a new {_name(teacher)} as a correction to the student"


def _name(model: ModelConfig) -> str:
    settings = dict(model)
    name = f"{model.model!r} ({settings['name']})" if settings.get("name") else repr(model.model)
    return f"{name} with LoRA of rank {rank}" if (rank := settings.get("lora_rank")) else name
