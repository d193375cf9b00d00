"""Query the teachers that are passed to ``distill``, and match and check their classes."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from torch import Tensor

from fedkd._utils.arrays import Float32Array, Float64Array, Int64Array
from fedkd._utils.logs import warn_all
from fedkd._utils.progress import track
from fedkd._utils.session import draw_version
from fedkd.aggregation.class_sets import find_answered_classes
from fedkd.cache.keys import digest
from fedkd.cache.stages import shared_cache_dir
from fedkd.columns.alignment import is_default_index
from fedkd.columns.dataframes import to_pandas
from fedkd.columns.names import name_columns
from fedkd.data.class_table import are_placeholders
from fedkd.data.samples import format_truncated
from fedkd.data.types.text import is_pair
from fedkd.distillation.teachers import (
    SavedTeacher,
    check_numbering,
    check_tokenizers,
    infer_classes,
)
from fedkd.errors import ArgumentError, ArgumentTypeError, ModelError, Notice, rescope_error_key
from fedkd.models.serialization import METADATA_FILE
from fedkd.models.teachers.answer_store import FIRST_BATCH_SIZE, AnswerStore
from fedkd.models.teachers.answers import NamedProbs, read_answers
from fedkd.models.teachers.base import normalize_mass
from fedkd.models.teachers.brought import BroughtModel, can_answer
from fedkd.models.teachers.class_names import (
    Names,
    SeenNames,
    as_names,
    match_outputs,
    name_outputs,
)
from fedkd.models.teachers.class_order import MIN_CLASS_SIZE, find_better_order
from fedkd.models.teachers.label_maps import LabelMap, check_cycles, declared_nesting
from fedkd.models.teachers.originals import UserSamples

OUTPUT_DIR = "runs"  # whose cache keeps the answers of functions, as for `fit`


def user_samples(transfer: Any, inputs: Any, columns: Sequence[str]) -> UserSamples:
    """Return the transfer set for the teachers, given the ``inputs`` in its ``columns``."""
    table = to_pandas(transfer) if hasattr(transfer, "columns") else None
    if isinstance(inputs, pd.DataFrame):
        return UserSamples(inputs, inputs, list(inputs), are_exact=False, has_parsed_gaps=True)
    if not isinstance(table, pd.DataFrame):
        return UserSamples(transfer if isinstance(transfer, Tensor) else inputs)
    headings = dict(zip(name_columns(table.columns, columns), table.columns, strict=True))
    own = [headings[name] for name in columns if name in headings]
    are_texts = isinstance(inputs, list) and (isinstance(inputs[0], str) or is_pair(inputs[0]))
    is_table = len(own) == len(columns) and all(map(pd.api.types.is_scalar, table[own].iloc[0]))
    has_rows = is_table and not hasattr(inputs[0], "getbands")
    return UserSamples(table if has_rows and not are_texts else inputs, table, own)


def open_teacher(teacher: Any, key: str, batch_size: int) -> BroughtModel | None:
    """Load a teacher of ``distill``, or return None for predictions that were made elsewhere."""
    if isinstance(teacher, SavedTeacher):
        with rescope_error_key("teacher.name", key), rescope_error_key("model.name", key):
            teacher = teacher.take()
    elif isinstance(teacher, pd.DataFrame | pd.Series) or not can_answer(teacher):
        return None
    return BroughtModel(teacher, key, batch_size)


def query_teachers(
    teachers: Mapping[Any, Any],
    samples: UserSamples,
    transfer: Any,
    *,
    class_names: Any,
    label_maps: Mapping[Any, Any],
    order_matters: bool,
    batch_size: int,
    num_generated: int = 0,
    code_version: str | None = None,
    has_counts: bool = False,
) -> tuple[Names, Float32Array, Float64Array | None, Int64Array | None]:
    """Run all teachers on the transfer set, and align their classes.

    Args:
        teachers: The teachers by name.
        samples: The transfer set, from :func:`user_samples`.
        transfer: The same as the user passed it.
        class_names: The student's classes, or None to infer them.
        label_maps: As in ``distill``.
        order_matters: Whether the classes must have an unambiguous order.
        batch_size: The most samples that a teacher that is an ``nn.Module`` gets at once.
        num_generated: The number of augmented samples, which come last.
        code_version: As in ``distill``.
        has_counts: Whether class counts say how far to trust each output, used or not.

    Returns:
        The classes, probabilities of shape (num_samples, num_teachers, num_classes) with zeros
        where a teacher has no answer, and the ``coverage`` and ``nesting`` of an ensemble.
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
    check_cycles(maps.values(), "label_maps", ArgumentError)
    rows = [
        declared_nesting(maps[name], classes, key=f"label_maps[{name!r}]", error=ArgumentError)
        for name in teachers
    ]
    nesting = np.array(rows) if any((row >= 0).any() for row in rows) else None
    outputs = {}
    with _kept_answers(teachers, code_version) as stores:
        for name, teacher in track(teachers.items(), "teachers"):
            match = partial(_match, classes=classes, label_map=maps[name], teacher=name)
            model = open_teacher(teacher, keys[name], batch_size)
            with _argument_errors(keys[name]):
                if model is None:
                    outputs[name] = _read_predictions(teacher, transfer, samples, keys[name])
                else:
                    _check_inputs(teacher, samples, keys[name])
                    check = match if classes else lambda _: None
                    outputs[name] = model.predict(samples, stores[name], check)
        num_real = len(samples.given) - num_generated
        warn_all(check_tokenizers(teachers, samples.given[:num_real]))
        unmapped = {keys[name]: output for name, output in outputs.items() if not maps[name]}
        warn_all(check_numbering(unmapped))
        classes = classes or infer_classes(unmapped, order_matters=order_matters)
        matched = {
            keys[name]: _match(outputs[name], classes, maps[name], name) for name in teachers
        }
    aligned = {
        key: normalize_mass(mass)[0].astype(np.float32) for key, (mass, _) in matched.items()
    }
    warn_all(_check_answered(aligned))
    if has_counts:
        has_class = np.array([matrix.any(axis=0) for _, matrix in matched.values()], np.float64)
    else:
        has_class = np.array(list(map(find_answered_classes, aligned.values())), np.float64)
    coverage = None if has_class.all() and nesting is None else has_class
    # The others have the order that the user gave or guessed.
    named = [key for key, (names, _) in unmapped.items() if names and not are_placeholders(names)]
    warn_all(check_class_order(aligned, named, classes))
    return classes, np.stack(list(aligned.values()), axis=1), coverage, nesting


@contextmanager
def _kept_answers(
    teachers: Mapping[Any, Any], code_version: str | None
) -> Iterator[dict[Any, AnswerStore]]:
    """Yield each teacher's store. Without a version, only a failure writes them to the cache."""
    version = code_version or draw_version()
    cache_dir = shared_cache_dir(OUTPUT_DIR)
    by_object: dict[int, AnswerStore] = {}
    for name, teacher in teachers.items():
        title = getattr(teacher, "__name__", type(teacher).__name__)
        store = AnswerStore(
            digest([version, str(name), title]), cache_dir if code_version else None
        )
        by_object.setdefault(id(teacher), store)
    try:
        if code_version and cache_dir:
            store.save(cache_dir)  # This creates the cache.
        yield {name: by_object[id(teacher)] for name, teacher in teachers.items()}
    except BaseException as error:
        paid = [store for store in by_object.values() if len(store)]
        is_interrupted = not isinstance(error, ArgumentError | ArgumentTypeError)
        if paid and cache_dir and not code_version and (is_interrupted or _are_many(paid)):
            for store in paid:
                store.save(cache_dir)
            error.add_note(f"To reuse the answers so far, pass `code_version={version!r}`.")
        raise


def _are_many(stores: Sequence[AnswerStore]) -> bool:
    return any(len(store) > FIRST_BATCH_SIZE for store in stores)


@contextmanager
def _argument_errors(key: str) -> Iterator[None]:
    """Attribute a teacher's errors to its argument. Useless answers or columns are invalid ones."""
    try:
        with rescope_error_key("teacher.function", key), rescope_error_key("teacher.name", key):
            yield
    except ModelError as error:
        if error.code in ("invalid_predictions", "missing_columns"):
            raise ArgumentError.from_errors([error]) from error
        raise


def _check_inputs(teacher: Any, samples: UserSamples, key: str) -> None:
    """Refuse numbers for a Transformers model, whose own error would be about its tokenizer."""
    are_numbers = not isinstance(samples.given, list) and samples.given.ndim < 3
    is_checkpoint = isinstance(teacher, str | PathLike) and not Path(teacher).is_file()
    if are_numbers and is_checkpoint and not Path(teacher, METADATA_FILE).is_file():
        hint = "For numeric inputs, pass the loaded model."
        raise ArgumentTypeError("A model in $key needs texts or images.", key=key, hint=hint)


def _read_predictions(table: Any, transfer: Any, samples: UserSamples, key: str) -> NamedProbs:
    """Read answers that were computed elsewhere, as if a function had just returned them."""
    if isinstance(table, pd.DataFrame) and isinstance(transfer, pd.DataFrame | pd.Series):
        index = transfer.index if is_default_index(table.index) else table.index
        if not index.equals(transfer.index):
            raise ArgumentError("$key must have the same row index as `transfer`.", key=key)
    try:
        return read_answers(table, len(samples.given)).to_probabilities()
    except ValueError as error:
        message = f"$key must be a model or its answers for each sample, but it is {error}."
        raise ArgumentError(message, key=key, code="invalid_predictions") from error


def _check_answered(aligned: Mapping[str, Float32Array]) -> Iterator[Notice]:
    """Warn about each teacher's missing answers, and refuse one that has none."""
    for key, probs in aligned.items():
        count = np.count_nonzero(~probs.any(axis=1))
        if count == len(probs):
            message = "$key has no answer for any sample."
            raise ArgumentError(message, key=key, code="no_predictions")
        if count:
            text = f"{key} has no prediction for {count} of {len(probs)} transfer samples."
            yield Notice(text, code="missing_predictions", teacher=key, count=count)


def _read_label_map(label_map: Any, teacher: Any) -> LabelMap:
    """Convert the labels in one teacher's entry of ``label_maps`` to class names."""
    key = f"label_maps[{teacher!r}]"
    if not isinstance(label_map, Mapping):
        message = "$key must be a dict from the teacher's classes to the student's, got $value."
        raise ArgumentTypeError(message, key=key, value=label_map)

    def read(label: Any) -> str:
        return as_names([label], key)[0]

    return {
        read(old): tuple(map(read, new)) if pd.api.types.is_list_like(new) else read(new)
        for old, new in label_map.items()
    }


def _match(
    output: NamedProbs, classes: Names, label_map: LabelMap, teacher: Any
) -> tuple[Float64Array, Float64Array]:
    """Return the result of ``match_outputs`` for a teacher's output.

    The columns of a bare array are ``classes``, unless ``label_map`` names them by index.
    """
    names, probs = output
    if names is None and label_map:
        names = tuple(map(str, range(probs.shape[1])))
    if names is None and probs.shape[1] != len(classes):
        message = (
            f"$key must have one column for each of {len(classes)} classes, but it has $value."
        )
        raise ArgumentError(message, key=f"teachers[{teacher!r}]", value=probs.shape[1])
    if names is None or (isinstance(names, SeenNames) and not label_map):
        names = name_outputs(names, probs.shape[1], classes, classes)
    key = f"label_maps[{teacher!r}]"
    return match_outputs(names, probs, classes, label_map, key=key, error=ArgumentError)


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
