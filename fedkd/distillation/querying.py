"""Query the teachers that are passed to ``distill``, and match and check their classes."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd._utils.logs import warn_all
from fedkd._utils.progress import track
from fedkd.data.class_table import are_placeholders
from fedkd.data.samples import format_truncated
from fedkd.distillation.teachers import (
    check_numbering,
    check_tokenizers,
    infer_classes,
    predict_teacher,
)
from fedkd.errors import ArgumentError, ArgumentTypeError, Notice
from fedkd.models.teachers.base import NamedProbs
from fedkd.models.teachers.class_names import Names, as_names, match_classes
from fedkd.models.teachers.class_order import MIN_CLASS_SIZE, find_better_order


def query_teachers(
    teachers: Mapping[Any, Any],
    inputs: Any,
    transfer: Any,
    *,
    class_names: Any,
    label_maps: Mapping[Any, Any],
    order_matters: bool,
    batch_size: int,
    num_generated: int = 0,
) -> tuple[Names, Float32Array, Float64Array | None]:
    """Run all teachers on the transfer set, and align their classes.

    Args:
        teachers: The teachers by name.
        inputs: The samples as a list or array.
        transfer: The same in the user's format.
        class_names: The student's classes, or None to infer them.
        label_maps: As in ``distill``.
        order_matters: Whether the classes must have an unambiguous order.
        batch_size: The most samples that a teacher that is an ``nn.Module`` gets at once.
        num_generated: The number of augmented samples, which come last.

    Returns:
        The classes, probabilities of shape (num_samples, num_teachers, num_classes), and the
        ``coverage`` of an ensemble.
    """
    if unknown := [name for name in label_maps if name not in teachers]:
        hint = f"Its keys must be among {format_truncated(list(map(repr, teachers)))}."
        message = "$key names the unknown teachers $value."
        raise ArgumentError(message, key="label_maps", value=unknown, hint=hint)
    if label_maps and class_names is None:
        raise ArgumentError("$key is required with `label_maps`.", key="class_names")
    classes = () if class_names is None else as_names(class_names, "class_names")
    keys = {name: f"teachers[{name!r}]" for name in teachers}
    maps = {name: _read_label_map(label_maps.get(name, {}), name) for name in teachers}
    outputs = {
        name: predict_teacher(teacher, inputs, transfer, keys[name], batch_size)
        for name, teacher in track(teachers.items(), "teachers")
    }
    warn_all(check_tokenizers(teachers, inputs[: len(inputs) - num_generated]))
    unmapped = {keys[name]: output for name, output in outputs.items() if not maps[name]}
    warn_all(check_numbering(unmapped))
    classes = classes or infer_classes(unmapped, order_matters=order_matters)
    matrices = {name: _match(outputs[name], classes, maps[name], name) for name in teachers}
    aligned = {keys[n]: (outputs[n][1] @ m).astype(np.float32) for n, m in matrices.items()}
    has_class = np.array([matrix.any(axis=0) for matrix in matrices.values()], np.float64)
    coverage = None if has_class.all() else has_class
    # The others have the order that the user gave or guessed.
    named = [key for key, (names, _) in unmapped.items() if names and not are_placeholders(names)]
    warn_all(check_class_order(aligned, named, classes))
    return classes, np.stack(list(aligned.values()), axis=1), coverage


def _read_label_map(label_map: Any, teacher: Any) -> dict[str, str]:
    """Convert the labels in one teacher's entry of ``label_maps`` to class names."""
    key = f"label_maps[{teacher!r}]"
    if not isinstance(label_map, Mapping):
        message = "$key must be a dict from the teacher's classes to the student's, got $value."
        raise ArgumentTypeError(message, key=key, value=label_map)
    return {as_names([old], key)[0]: as_names([new], key)[0] for old, new in label_map.items()}


def _match(
    output: NamedProbs, classes: Names, label_map: Mapping[str, str], teacher: Any
) -> Float64Array:
    """Return the matrix from a teacher's outputs to ``classes``, shape (num_outputs, num_classes).

    The columns of a bare array are ``classes``, unless ``label_map`` names them by index.
    """
    names, probs = output
    names = names or (tuple(map(str, range(probs.shape[1]))) if label_map else classes)
    if probs.shape[1] != len(names):
        message = f"$key must have one column for each of {len(names)} classes, but it has $value."
        raise ArgumentError(message, key=f"teachers[{teacher!r}]", value=probs.shape[1])
    key = f"label_maps[{teacher!r}]"
    return match_classes(names, classes, label_map, key=key, error=ArgumentError)


def check_class_order(
    aligned: Mapping[str, Float32Array], named: list[str], classes: Names
) -> Iterator[Notice]:
    """Warn about teachers that would agree far better with another one in a different class order.

    Args:
        aligned: Each teacher's probabilities of ``classes``, shape (num_samples, num_classes).
        named: The teachers that name these classes themselves. They are trusted.
        classes: The student's classes.
    """
    reference = next(iter(named or aligned))
    labels = aligned[reference].argmax(axis=1)
    for key in [key for key in aligned if key not in named]:
        predicted = aligned[key].argmax(axis=1)
        # A teacher that hardly ever predicts a class may not know it.
        known = [np.flatnonzero(np.bincount(y) >= MIN_CLASS_SIZE) for y in (predicted, labels)]
        moves = find_better_order(predicted, labels, np.intersect1d(known[0], known[1]))
        if moves:
            pairs = ", ".join(f"{classes[old]!r} as {classes[new]!r}" for old, new in moves.items())
            text = (
                f"{key} agrees far better with {reference} if its classes are read differently "
                f"({pairs}). Look up the order that each was trained with, and pass it in "
                "`label_maps`."
            )
            yield Notice(text, code="permuted_classes", teacher=key, outputs=moves)
