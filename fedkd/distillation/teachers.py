"""Prediction with in-memory teachers of any type, and alignment of their classes by name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import permutations
from os import PathLike, fspath
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from torch import Tensor, nn

from fedkd._utils.array_checks import as_array, check_distributions
from fedkd._utils.arrays import AnyArray, Float32Array
from fedkd.columns.alignment import is_default_index
from fedkd.columns.dataframes import to_pandas
from fedkd.data.labels import LabelType, label_type
from fedkd.data.samples import format_truncated
from fedkd.data.types.spec import InputSpec, column_names
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.errors import ArgumentError, ArgumentTypeError, Notice, rescope_error_key
from fedkd.models.modules.adapter import eval_logits
from fedkd.models.serialization import METADATA_FILE
from fedkd.models.teachers.base import parse_predictions
from fedkd.models.teachers.callable import adapt_pipeline
from fedkd.models.teachers.class_names import match_spellings
from fedkd.models.teachers.fitted_columns import (
    fitted_columns,
    model_behind,
    needed_columns,
    select_columns,
)
from fedkd.models.teachers.frozen import FrozenTeacher

Names = tuple[str, ...]
NamedProbs = tuple[Names | None, AnyArray]
MIN_SHIFTED_AGREEMENT = 0.5


def by_teacher(values: Any, key: str, teachers: Mapping[Any, Any] | None = None) -> dict[Any, Any]:
    """Convert a dict, list, stacked array or single item to a dict with one item per teacher."""
    if isinstance(values, Mapping | pd.Series):
        items = dict(values)
    else:
        if isinstance(values, Tensor | np.ndarray) and values.ndim in (1, 3):
            values = list(values if values.ndim == 1 else values.swapaxes(0, 1))
        items = dict(enumerate(values if isinstance(values, list | tuple) else [values]))
        if teachers and len(items) == len(teachers):
            items = dict(zip(teachers, items.values(), strict=True))
    if not items or (teachers and items.keys() != teachers.keys()):
        message = "$key must have one entry per teacher, but its entries are $value."
        raise ArgumentError(message, key=key, value=list(items))
    return {name: items[name] for name in teachers or items}


def as_names(classes: Iterable[Any], key: str) -> Names:
    """Convert distinct class labels to strings, treating 1.0 as 1."""
    labels = classes.tolist() if hasattr(classes, "tolist") else classes
    names = tuple(str(c).removesuffix(".0") if isinstance(c, float) else str(c) for c in labels)
    if isinstance(classes, str | set | Mapping) or not names or len(set(names)) < len(names):
        raise ArgumentError("$key must list distinct classes, got $value.", key=key, value=classes)
    return names


def find_label_type(class_names: Any, teachers: Iterable[Any]) -> LabelType:
    """Return the type of ``class_names`` or, if that is None, of the teachers' own classes."""
    if class_names is not None:
        return label_type(class_names)
    labels: list[Any] = []
    for teacher in map(_unwrap, teachers):
        is_frame = isinstance(teacher, pd.DataFrame)
        labels.extend(
            teacher.columns if is_frame else getattr(model_behind(teacher), "classes_", ())
        )
    return label_type(labels)


def predict_teacher(teacher: Any, inputs: Any, transfer: Any, key: str) -> NamedProbs:
    """Return a teacher's class names, if any, and probabilities, shape (num_samples, num_outputs).

    Args:
        teacher: A model, the name or path of one, a function, or precomputed probabilities.
        inputs: The texts or array that were read from ``transfer``.
        transfer: The transfer set as the user passed it.
        key: Name of the teacher in errors.
    """
    teacher = _unwrap(teacher)
    names: Any = None
    if isinstance(teacher, str | PathLike):
        if not isinstance(inputs, list) and not Path(teacher, METADATA_FILE).is_file():
            hint = "For numeric inputs, pass the loaded model."
            raise ArgumentTypeError("A model name in $key needs text inputs.", key=key, hint=hint)
        with rescope_error_key("teacher.name", key), rescope_error_key("model.name", key):
            spec = InputSpec.load(Path(teacher))
            by_name = isinstance(transfer, pd.DataFrame) and len(spec.columns) > 1
            samples = spec.read(transfer, "transfer") if by_name else inputs
            names, probs = FrozenTeacher(name=fspath(teacher)).predict_raw(samples)
    elif isinstance(teacher, nn.Module):
        probs = eval_logits(teacher, inputs, key).softmax(dim=1).numpy()
        config = getattr(teacher, "config", None)  # Transformers models name their classes here.
        labels = getattr(config, "id2label", None)
        if labels:
            names = [labels[index] for index in range(len(labels))]
    elif isinstance(teacher, TrainedClassifier):
        by_name = isinstance(transfer, pd.DataFrame) and len(teacher.spec.columns) > 1
        names = teacher.class_names
        probs = teacher.output_probabilities(transfer if by_name else inputs)
    elif hasattr(teacher, "predict_proba") or _is_fitted_method(teacher):
        predict = getattr(teacher, "predict_proba", teacher)
        names, probs = _parse(predict(_features(teacher, inputs, transfer, key)), key)
        names = names or getattr(model_behind(teacher), "classes_", None)
    elif callable(teacher):
        copy = transfer.clone() if isinstance(transfer, Tensor) else inputs.copy()
        with torch.no_grad():
            names, probs = _parse(teacher(copy), key)
    else:
        if isinstance(teacher, pd.DataFrame) and isinstance(transfer, pd.DataFrame | pd.Series):
            index = transfer.index if is_default_index(teacher.index) else teacher.index
            if not index.equals(transfer.index):
                raise ArgumentError("$key must have the same row index as `transfer`.", key=key)
        names, probs = _parse(teacher, key)
    if probs.shape[:-1] != (len(inputs),) or (names is None and probs.shape[1] < 2):
        message = f"$key must give probabilities of shape ({len(inputs)}, num_classes), got $value."
        raise ArgumentError(message, key=key, value=probs.shape)
    check_distributions(key, probs)
    return None if names is None else as_names(names, key), probs


def _is_fitted_method(teacher: Any) -> bool:
    return callable(teacher) and bool(fitted_columns(teacher))


def _features(teacher: Any, inputs: Any, transfer: Any, key: str) -> Any:
    """Return an estimator's columns of ``transfer`` if both have names, and else ``inputs``."""
    table = to_pandas(transfer) if column_names(transfer) else inputs
    if not (column_names(table) and fitted_columns(teacher)):
        return inputs
    features, missing = select_columns(teacher, pd.DataFrame(table))
    if missing:
        message = "$key needs the columns $value, which `transfer` lacks."
        raise ArgumentError(message, key=key, value=missing, code="missing_columns")
    return features


def check_columns(
    teachers: Mapping[Any, Any], transfer: Any, columns: Sequence[str]
) -> list[Notice]:
    """Compare the student's ``columns`` of a DataFrame with those that can inform it."""
    if not isinstance(transfer, pd.DataFrame):
        return []
    unread = _find_unread_columns(teachers, transfer, columns)
    return unread + _find_unlearnable_columns(teachers, transfer, columns)


def _find_unread_columns(
    teachers: Mapping[Any, Any], transfer: Any, columns: Iterable[str]
) -> list[Notice]:
    """Warn about the varying columns of a DataFrame that teachers read, but not the student."""
    used = {name for t in teachers.values() for name in needed_columns(t, list(transfer))}
    unread = [name for name in sorted(used & set(transfer), key=str) if str(name) not in columns]
    if not (unread := [name for name in unread if transfer[name].astype(str).nunique() > 1]):
        return []
    text = f"Teachers use the columns {format_truncated(unread)}, which the student cannot see."
    return [Notice(f"{text} Add them to `input_column`.", code="ignored_column", columns=unread)]


def _find_unlearnable_columns(
    teachers: Mapping[Any, Any], transfer: Any, columns: Sequence[str]
) -> list[Notice]:
    """Warn about the student's columns of a DataFrame that no teacher reads, or that never vary."""
    if len(columns) < 2:
        return []
    notices = []
    frame = transfer.rename(columns=str)
    features = [needed_columns(teacher, list(frame)) or columns for teacher in teachers.values()]
    # A saved text model names a column that the frame need not have.
    features = [names if set(names) <= set(frame.columns) else columns for names in features]
    if unused := [name for name in columns if not any(name in names for names in features)]:
        text = f"The student reads the columns {format_truncated(unused)}, which no teacher uses. "
        text += "Drop a label or an ID from `transfer`, or predictions will need it."
        notices.append(Notice(text, code="unused_column", columns=unused))
    scalars = [name for name in columns if pd.api.types.is_scalar(frame[name].iloc[0])]
    if constant := [name for name in scalars if name not in unused and frame[name].nunique() < 2]:
        text = f"The columns {format_truncated(constant)} are constant or empty in `transfer`, so "
        text += "the student cannot learn their effect. Add samples in which they vary."
        notices.append(Notice(text, code="constant_column", columns=constant))
    return notices


def _unwrap(teacher: Any) -> Any:
    """Adapt a bound ``predict_proba`` or a Transformers pipeline to expose its class names."""
    if getattr(teacher, "__name__", None) == "predict_proba":
        return getattr(teacher, "__self__", teacher)
    return adapt_pipeline(teacher)


def _parse(output: Any, key: str) -> NamedProbs:
    if isinstance(output, pd.DataFrame) and not is_default_index(output.columns):
        return as_names(output.columns, key), as_array(key, output)
    try:
        if isinstance(output, list) and output and isinstance(output[0], Mapping):
            return parse_predictions(output)
        return None, as_array(key, output)
    except (TypeError, ValueError) as error:
        message = "$key must be class probabilities or a model that predicts them, got $value."
        raise ArgumentTypeError(message, key=key, value=type(output).__name__) from error


def infer_classes(outputs: Mapping[str, NamedProbs], *, order_matters: bool) -> Names:
    """Infer the ordered class names from the teachers' outputs, unless they are ambiguous."""
    named = [names for names, _ in outputs.values() if names is not None]
    widths = [probs.shape[1] for names, probs in outputs.values() if names is None]
    union = set().union(*named)
    if widths:
        indices = tuple(map(str, range(widths[0])))
        if union <= set(indices):
            return indices
    elif all(name.removeprefix("-").isdecimal() for name in union):
        return tuple(sorted(union, key=int))
    else:
        longest = max(named, key=len)
        if len(longest) == len(union) and not order_matters:
            return longest
    message = "$key is required to define the classes and their order. The teachers have $value."
    hint = "If teachers name the same classes differently, also pass `label_maps`."
    raise ArgumentError(message, key="class_names", value=sorted(union), hint=hint)


def check_numbering(outputs: Mapping[str, NamedProbs]) -> list[Notice]:
    """Warn if two teachers rarely agree, but would if one's class numbers were shifted by one."""
    numbered = {}
    for key, (given, probs) in outputs.items():
        names = given or tuple(map(str, range(probs.shape[1])))
        if all(name.removeprefix("-").isdecimal() for name in names):
            numbered[key] = list(map(int, names)), np.array(names, int)[probs.argmax(axis=1)]
    # Teachers with equal classes cannot be shifted, so one of each kind is enough.
    kinds = {tuple(sorted(classes)): key for key, (classes, _) in numbered.items()}
    for (lower, one), (upper, other) in permutations(kinds.items(), 2):
        difference = numbered[other][1] - numbered[one][1]
        agreement, shifted = np.mean(difference == 0), np.mean(difference == 1)
        is_shifted = upper[0] == lower[0] + 1 and len(set(numbered[one][1])) > 1
        if is_shifted and shifted > max(MIN_SHIFTED_AGREEMENT, 2 * agreement):
            text = (
                f"{one} (classes {lower[0]} to {lower[-1]}) and {other} ({upper[0]} to "
                f"{upper[-1]}) agree on {agreement:.0%} of the samples, but on {shifted:.0%} if "
                "shifted by one. Their classes may be numbered differently. If so, pass "
                "`class_names` and `label_maps`."
            )
            return [Notice(text, code="shifted_classes", teachers=[one, other])]
    return []


def align_classes(output: NamedProbs, classes: Names, key: str) -> Float32Array:
    """Reorder a teacher's columns to match ``classes``, with zeros for the classes it lacks."""
    names = output[0] or classes
    probs = output[1]
    if probs.shape[1] != len(names):
        message = f"$key must have one column for each of {len(names)} classes, but it has $value."
        raise ArgumentError(message, key=key, value=probs.shape[1])
    columns = {name: index for index, name in enumerate(classes)}
    if columns.keys().isdisjoint(names):  # the teacher may have been trained on class indices
        columns = {f"LABEL_{index}": index for index in range(len(classes))}
        if not any(re.fullmatch(r"[-.\d]+", name) for name in classes):
            columns |= {str(index): index for index in range(len(classes))}
    unknown = [name for name in names if name not in columns]
    if unknown:
        message = "$key has the classes $value, which are not in `class_names`."
        matches = match_spellings(unknown, classes)
        hint = "Add them, or rename them in `label_maps`"
        hint += f" with {matches}." if matches else "."
        raise ArgumentError(message, key=key, value=unknown, code="unmapped_classes", hint=hint)
    aligned = np.zeros((len(probs), len(classes)), np.float32)
    aligned[:, [columns[name] for name in names]] = probs
    return aligned
