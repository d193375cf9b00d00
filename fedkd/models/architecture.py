"""Compare the architectures in two models' settings."""

from __future__ import annotations

from fedkd.models.base import ModelConfig, StepConfig, TrainableModel

_OPTIMIZER_KEYS = {
    *TrainableModel.model_fields,
    *vars(StepConfig()),
    *("min_steps", "solver", "l2_strength", "gradient_checkpointing", "eval_batch_size"),
} - {"model"}


def has_same_architecture(teacher: ModelConfig, student: ModelConfig) -> bool:
    """Return whether a teacher can start from the student's weights.

    >>> from fedkd.models.tabular.mlp import MLP
    >>> [has_same_architecture(m, MLP()) for m in (MLP(epochs=5), MLP(hidden_sizes=()))]
    [True, False]
    """
    first, second = (model.model_dump(exclude=_OPTIMIZER_KEYS) for model in (teacher, student))
    return first == second
