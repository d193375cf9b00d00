"""Query the teachers that are passed to ``distill``, and rename and check their classes."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray, Float32Array, Int64Array
from fedkd._utils.progress import track
from fedkd.data.samples import format_truncated
from fedkd.distillation.teachers import (
    NamedProbs,
    Names,
    align_classes,
    as_names,
    check_numbering,
    infer_classes,
    predict_teacher,
)
from fedkd.errors import ArgumentError, ArgumentTypeError, Notice, closest

MIN_PREDICTIONS = 5  # A teacher that predicts a class less often may not know it.
MIN_SAMPLES = 50
MIN_CORRELATION = 0.5
MIN_CORRELATION_GAIN = 0.4
MIN_PROBABILITY = 1e-6


def query_teachers(
    teachers: Mapping[Any, Any],
    inputs: Any,
    transfer: Any,
    *,
    class_names: Any,
    label_maps: Mapping[Any, Any],
    order_matters: bool,
) -> tuple[Names, Float32Array]:
    """Run all teachers on the transfer set, and align their classes.

    Args:
        teachers: The teachers by name.
        inputs: The samples as a list or array.
        transfer: The same in the user's format.
        class_names: The student's classes, or None to infer them.
        label_maps: As in ``distill``.
        order_matters: Whether the classes must have an unambiguous order.

    Returns:
        The classes, and probabilities of shape (num_samples, num_teachers, num_classes).
    """
    if unknown := [name for name in label_maps if name not in teachers]:
        hint = f"Its keys must be among {format_truncated(list(map(repr, teachers)))}."
        message = "$key names the unknown teachers $value."
        raise ArgumentError(message, key="label_maps", value=unknown, hint=hint)
    if label_maps and class_names is None:
        raise ArgumentError("$key is required with `label_maps`.", key="class_names")
    classes = () if class_names is None else as_names(class_names, "class_names")
    outputs = {}
    for name, teacher in track(teachers.items(), "teachers"):
        key = f"teachers[{name!r}]"
        outputs[key] = predict_teacher(teacher, inputs, transfer, key)
        if name in label_maps:
            outputs[key] = rename_classes(outputs[key], label_maps[name], f"label_maps[{name!r}]")
    _warn(check_numbering(outputs))
    classes = classes or infer_classes(outputs, order_matters=order_matters)
    aligned = {key: align_classes(output, classes, key) for key, output in outputs.items()}
    _warn(check_class_order(outputs, aligned, classes))
    return classes, np.stack(list(aligned.values()), axis=1)


def _warn(notices: Iterable[str]) -> None:
    for notice in notices:
        warnings.warn(notice, RuntimeWarning, stacklevel=4)  # at the call of `distill`


def rename_classes(output: NamedProbs, label_map: Any, key: str) -> NamedProbs:
    """Rename a teacher's classes, and sum the probabilities of those that get the same name.

    Args:
        output: The teacher's class names, if any, and its probabilities, shape (num_samples,
            num_outputs). Unnamed columns are referred to by their index.
        label_map: A dict from some of the teacher's classes to the student's.
        key: Name of the ``label_map`` argument, for errors.

    Raises:
        ArgumentError: If ``label_map`` names a class that the teacher lacks.
        ArgumentTypeError: If it is not a dict.
    """
    if not isinstance(label_map, Mapping):
        message = "$key must be a dict from the teacher's classes to the student's, got $value."
        raise ArgumentTypeError(message, key=key, value=label_map)
    given, probs = output
    names = given or tuple(map(str, range(probs.shape[1])))
    renamed = dict(zip(names, names, strict=True))
    for source, target in label_map.items():
        (name,) = as_names([source], key)
        if name not in renamed:
            message = f"$key contains $value, but the teacher's classes are {', '.join(names)}."
            raise ArgumentError(message, key=key, value=name, suggestion=closest(name, names))
        (renamed[name],) = as_names([target], key)
    targets = tuple(dict.fromkeys(renamed.values()))
    columns = [targets.index(target) for target in renamed.values()]
    return targets, probs @ np.eye(len(targets))[columns]


def check_class_order(
    outputs: Mapping[str, NamedProbs], aligned: Mapping[str, AnyArray], classes: Names
) -> list[Notice]:
    """Warn if a teacher with classes such as ``LABEL_2`` seems to have them in another order.

    Args:
        outputs: The teachers' own class names and probabilities.
        aligned: The probabilities of the teachers to compare, in the order of ``classes``, each of
            shape (num_samples, num_classes).
        classes: The student's classes.
    """
    indexed = [key for key in aligned if set(outputs[key][0] or classes).isdisjoint(classes)]
    named = [key for key in aligned if key not in indexed]
    references = named or indexed[:1]
    notices = []
    for key in indexed:
        reference = references[0]
        if key == reference:
            continue
        if moves := _find_permutation(aligned[key], aligned[reference]):
            pairs = ", ".join(f"{old} as {classes[new]!r}" for old, new in moves.items())
            text = (
                f"The outputs of {key} were read in the order of `class_names`, but it agrees far "
                f"better with {reference} if they are read differently ({pairs}). Look up the "
                "order that it was trained with, and pass it in `label_maps`."
            )
            notices.append(Notice(text, code="permuted_classes", teacher=key, outputs=moves))
    return notices


def _find_permutation(probs: AnyArray, reference: AnyArray) -> dict[int, int]:
    """Return the columns of ``probs`` that clearly match another column of ``reference``.

    Agreement would mistake a different class prior for a permutation. The correlation of centered
    log-probabilities does not depend on the prior. Both arrays have shape (num_samples,
    num_classes).
    """
    shared = np.intersect1d(_predicted_classes(probs), _predicted_classes(reference))
    if len(probs) < MIN_SAMPLES or len(shared) < 2:
        return {}
    correlations = _unit_logits(probs[:, shared]).T @ _unit_logits(reference[:, shared])
    rows, columns = scipy.optimize.linear_sum_assignment(correlations, maximize=True)
    is_moved = rows != columns
    if not is_moved.any():
        return {}
    rows = rows[is_moved]
    columns = columns[is_moved]
    permuted = correlations[rows, columns].mean()
    unpermuted = correlations[rows, rows].mean()
    if permuted < max(MIN_CORRELATION, unpermuted + MIN_CORRELATION_GAIN):
        return {}
    return dict(zip(shared[rows].tolist(), shared[columns].tolist(), strict=True))


def _predicted_classes(probs: AnyArray) -> Int64Array:
    return np.flatnonzero(np.bincount(probs.argmax(axis=1)) >= MIN_PREDICTIONS)


def _unit_logits(probs: AnyArray) -> AnyArray:
    """Return log-probabilities that are centered along both axes, with columns of unit norm."""
    logits = np.log(probs.clip(MIN_PROBABILITY))
    logits -= logits.mean(axis=1, keepdims=True)
    logits -= logits.mean(axis=0)
    return np.asarray(logits / np.linalg.norm(logits, axis=0).clip(MIN_PROBABILITY))
