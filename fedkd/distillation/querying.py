"""Query the teachers that are passed to ``distill``."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array
from fedkd._utils.progress import track
from fedkd.data.samples import format_truncated
from fedkd.distillation.label_maps import check_class_order, rename_classes
from fedkd.distillation.teachers import (
    Names,
    align_classes,
    align_label_set,
    as_names,
    check_numbering,
    infer_classes,
    predict_teacher,
)
from fedkd.errors import ArgumentError


def query_teachers(
    teachers: Mapping[Any, Any],
    inputs: Any,
    transfer: Any,
    *,
    class_names: Any,
    label_maps: Mapping[Any, Any],
    label_sets: Mapping[Any, Any],
    order_matters: bool,
) -> tuple[Names, Float32Array, dict[str, tuple[int, ...]]]:
    """Run all teachers on the transfer set, and align their classes.

    Args:
        teachers: The teachers by name.
        inputs: The samples as a list or array.
        transfer: The same in the user's format.
        class_names: The student's classes, or None to infer them.
        label_maps: As in ``distill``.
        label_sets: As in ``distill``.
        order_matters: Whether the classes must have an unambiguous order.

    Returns:
        The classes, probabilities of shape (num_samples, num_teachers, num_classes), and the groups
        of each teacher that has its own label set.
    """
    for key, given in (("label_maps", label_maps), ("label_sets", label_sets)):
        if unknown := [name for name in given if name not in teachers]:
            hint = f"Its keys must be among {format_truncated(list(map(repr, teachers)))}."
            message = "$key names the unknown teachers $value."
            raise ArgumentError(message, key=key, value=unknown, hint=hint)
        if given and class_names is None:
            raise ArgumentError(f"$key is required with `{key}`.", key="class_names")
    classes = () if class_names is None else as_names(class_names, "class_names")
    outputs = {}
    for name, teacher in track(teachers.items(), "teachers"):
        key = f"teachers[{name!r}]"
        outputs[key] = predict_teacher(teacher, inputs, transfer, key)
        if name in label_maps:
            outputs[key] = rename_classes(outputs[key], label_maps[name], f"label_maps[{name!r}]")
    relabeled = {f"teachers[{name!r}]" for name in label_sets}
    _warn(check_numbering({k: v for k, v in outputs.items() if k not in relabeled}))
    classes = classes or infer_classes(outputs, order_matters=order_matters)
    aligned = {}
    groups = {}
    for name, (key, output) in zip(teachers, outputs.items(), strict=True):
        if name in label_sets:
            probs, groups[str(name)] = align_label_set(
                output, classes, label_sets[name], f"label_sets[{name!r}]"
            )
        else:
            probs = align_classes(output, classes, key)
        aligned[key] = probs
    comparable = {key: probs for key, probs in aligned.items() if key not in relabeled}
    _warn(check_class_order(outputs, comparable, classes))
    return classes, np.stack(list(aligned.values()), axis=1), groups


def _warn(notices: Iterable[str]) -> None:
    for notice in notices:
        warnings.warn(notice, RuntimeWarning, stacklevel=4)  # at the call of `distill`
