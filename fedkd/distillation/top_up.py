"""The samples that ``distill`` adds to its transfer set, on request or by default."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import pandas as pd
from torch import Tensor

from fedkd.data.types import to_inputs
from fedkd.distillation.augmentation import AugmentedSet, augment
from fedkd.distillation.inputs import read_inputs
from fedkd.distillation.teachers import SavedTeacher
from fedkd.errors import ArgumentError
from fedkd.methods.transfer import top_up_size
from fedkd.models import is_fine_tuned
from fedkd.models.spec import ModelSpec
from fedkd.models.teachers.fitted_columns import model_behind, needed_columns
from fedkd.models.teachers.locality import is_local

_PREDICTIONS = np.ndarray | Tensor | pd.DataFrame | list | tuple


def add_samples(
    transfer: Any,
    count: int | None,
    teachers: Mapping[Any, Any],
    *,
    student: Any,
    class_names: Any,
    columns: list[str],
    seed: int,
    is_fixed: bool,
) -> AugmentedSet:
    """Augment the transfer set as requested, or top up texts if more queries are cheap.

    Args:
        transfer: The user's transfer set.
        count: The number of samples to draw, or None for the default.
        teachers: The teachers by name.
        student: The argument of ``distill``.
        class_names: The student's classes, or None for those that the teachers list.
        columns: The input columns of a DataFrame or Dataset.
        seed: Seed of the augmentation.
        is_fixed: Whether other arguments already describe the rows of ``transfer``.

    Raises:
        ValueError: If ``count`` asks for samples that a teacher or argument would not cover.
    """
    unchanged = AugmentedSet(transfer, 0)
    if count == 0:
        return unchanged
    if error := _find_obstacle(transfer, count, teachers, columns, is_fixed=is_fixed):
        if count is None:
            return unchanged
        raise error
    if count is None and not (_is_cheap(student) and _has_texts(transfer, columns)):
        return unchanged
    models = [t.peek() if isinstance(t, SavedTeacher) else t for t in teachers.values()]
    if count is None and not all(isinstance(m, SavedTeacher) or is_local(m) for m in models):
        return unchanged
    if class_names is None:
        class_names = [name for model in models for name in _listed_classes(model)]
    if count is None:
        texts = to_inputs(read_inputs(transfer, columns, "transfer"))
        count = top_up_size(texts, list(dict.fromkeys(map(str, class_names))))
    return augment(transfer, count, class_names=class_names, input_column=columns, seed=seed)


def _find_obstacle(
    transfer: Any,
    count: int | None,
    teachers: Mapping[Any, Any],
    columns: list[str],
    *,
    is_fixed: bool,
) -> ArgumentError | None:
    """Return the reason why no sample can be added, if there is one."""
    if is_fixed or any(isinstance(teacher, _PREDICTIONS) for teacher in teachers.values()):
        message = (
            "$key cannot add samples to given predictions, odds, embeddings or augmented data."
        )
        hint = "Call `fedkd.augment` first, compute these for its `samples`, and pass its result."
        return ArgumentError(message, key="num_augmented", value=count, hint=hint)
    for teacher in teachers.values():
        missing = [name for name in needed_columns(teacher, columns) if name not in columns]
        if missing and isinstance(transfer, pd.DataFrame):
            message = f"$key only generates the input columns, but a teacher also reads {missing}."
            hint = "Add them to `input_column`, or remove `num_augmented`."
            return ArgumentError(message, key="num_augmented", value=count, hint=hint)
    return None


def _has_texts(transfer: Any, columns: list[str]) -> bool:
    samples = read_inputs(transfer, columns, "transfer")
    return isinstance(samples, list) and {isinstance(text, str) for text in samples} == {True}


def _is_cheap(student: Any) -> bool:
    """Return whether a student is built in, and fine-tunes no pretrained network."""
    table = student if isinstance(student, Mapping) else {"model": student}
    model = table.get("model")
    return model is None or (isinstance(model, str) and not is_fine_tuned(ModelSpec(**table)))


def _listed_classes(teacher: Any) -> list[Any]:
    """Return the classes that a teacher names before it is queried, if any."""
    model = model_behind(teacher)
    config = getattr(getattr(model, "model", model), "config", None)  # of Transformers
    return [*getattr(model, "classes_", ()), *getattr(config, "id2label", {}).values()]
