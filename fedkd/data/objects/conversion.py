"""Conversion of Datasets, tensors and arrays to the DataFrames that a run saves."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from fedkd._utils.imports import import_optional
from fedkd.columns.dataframes import to_pandas
from fedkd.data.objects.classes import (
    UNLABELED,
    DatasetLabels,
    match_known_classes,
    name_labels,
    trace_labels,
    unmatched_classes,
)
from fedkd.data.readers.cleaning import sort_class_names
from fedkd.data.types.array import encode_cell
from fedkd.data.types.base import check_one_shape
from fedkd.data.types.dataset_items import (
    Items,
    from_tensor,
    is_array,
    is_arrow_dataset,
    is_image,
    is_tensor,
    read_dataset,
)
from fedkd.errors import SEE_MULTI_LABEL, ArgumentError

# Keys in the `attrs` of a converted DataFrame
INPUT_TYPE = "fedkd.input_type"
CLASSES = "fedkd.classes"
GROUPS = "_group"  # the column for the groups of `(X, y, groups)`, unless the settings name it


@dataclass(frozen=True)
class ClassColumn:
    """A DataFrame's column of class indices, which is saved as a Hugging Face ``ClassLabel``.

    Attributes:
        column: Its name.
        names: The class of each index.
        original: The user's number for each class, or nothing if no Dataset numbers them all.
    """

    column: str
    names: tuple[str, ...]
    original: Mapping[str, int]


def is_batch(value: Any) -> bool:
    """Return whether a value is PIL images, arrays, or an array of shape (num_samples, ...)."""
    return is_image_list(value) or is_array_list(value) or (is_array(value) and value.ndim > 1)


def is_image_list(value: Any) -> bool:
    """Return whether a value is a list, tuple, Series or object array of PIL images."""
    return _is_flat(value) and all(map(is_image, value))


def is_array_list(value: Any) -> bool:
    """Return whether a value is a list, tuple, Series or object array of arrays or tensors."""
    return _is_flat(value) and all(map(is_array, value))


def _is_flat(value: Any) -> bool:
    is_sequence = isinstance(value, list | tuple) or getattr(value, "ndim", None) == 1
    return is_sequence and len(value) > 0


def is_labeled_batch(value: Any) -> bool:
    """Return whether a value is a tuple ``(X, y)`` or ``(X, y, groups)`` whose ``X`` is a batch."""
    if not (isinstance(value, tuple) and len(value) in (2, 3)):
        return False
    return is_batch(value[0]) and not is_labeled_batch(value[0])  # unlike a tuple of clients


def read_items(data: Any, key: str) -> Any:
    """Like ``read_dataset``, but also return a batch, with any labels, as :class:`Items`."""
    if is_labeled_batch(data):
        return Items(dict(zip(("x", "y", GROUPS), data, strict=False)), key)
    return Items({"x": data}, key) if is_batch(data) else read_dataset(data, key)


def has_groups(data: Any) -> bool:
    """Return whether a result of :func:`read_items` was given as ``(X, y, groups)``."""
    return isinstance(data, Items) and GROUPS in data.columns


def read_groups(groups: Any, count: int, key: str) -> Any:
    """Return the third item of ``(X, y, groups)`` as an array of shape (count,).

    Raises:
        ValueError: If there is not one ID per sample.
    """
    ids = np.asarray(from_tensor(groups))
    if ids.shape not in ((count,), (count, 1)):
        message = f"$key is read as (X, y, groups) with {count} samples, but the groups have shape"
        hint = "Pass the ID of each sample's person or recording, as for `GroupKFold`."
        raise ArgumentError(f"{message} $value.", key=key, value=ids.shape, hint=hint)
    return ids.ravel()


def wanted_columns(settings: Mapping[str, Any]) -> Sequence[str]:
    """Return the input columns that an unvalidated ``[data]`` table names or implies."""
    reads_texts = settings.get("input_type") in (None, "text")
    default = [settings.get("text_column", "text")] if reads_texts else []
    return settings.get("input_columns") or default


def to_frames(parts: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Apply :func:`to_frame` to all labeled data of a run, and match their classes by name.

    Args:
        parts: Every split of every site, by its name in errors.
        settings: The run's unvalidated ``[data]`` table.

    Raises:
        ValueError: If the items are invalid, or their classes cannot be matched.
    """
    frames = {key: to_frame(part, settings) for key, part in parts.items()}
    datasets = [
        part
        for part in parts.values()
        if is_arrow_dataset(part) or (isinstance(part, Items) and part.dataset is not None)
    ]
    if not datasets:
        return frames
    column = settings.get("label_column", "label")
    traced = {key: trace_labels(to_pandas(part), column) for key, part in parts.items()}
    labels = {key: part for key, part in traced.items() if part is not None}
    names = name_labels(labels)
    # These are saved with their own `ClassLabel`, so their numbers cannot be used without it.
    stored = [key for key in labels if is_arrow_dataset(parts[key]) and any(labels[key].numberings)]
    if stored and not names and len(stored) < len(labels):
        raise unmatched_classes(next(key for key in labels if key not in stored), labels.values())
    are_names_stale = not stored and any(part.is_relabeled for part in labels.values())
    if not names or are_names_stale:
        return frames
    # A `ClassLabel` describes the task. torchvision's classes outlive a `Subset` of two of them.
    keep_absent = any(is_arrow_dataset(part) or part.is_named for part in datasets)
    classes = _merge_classes(column, labels, names, keep_absent=keep_absent)
    for key in names.keys() - stored:
        frames[key] = _with_classes(frames[key], names[key], classes)
    return frames


def to_client_frame(data: Any, key: str, settings: Mapping[str, Any]) -> Any:
    """Convert the data of one client of a job, whose ``[data]`` table has the ``class_names``.

    Raises:
        ValueError: If the Dataset's classes match the job's neither in name nor in number.
    """
    items = read_items(data, key)
    frame = to_frame(items, settings)
    column = settings.get("label_column", "label")
    expected = dict(enumerate(settings.get("class_names", ())))
    labels = trace_labels(items, column) if isinstance(items, Items) and expected else None
    names = None if labels is None else match_known_classes(labels, expected, key)
    return frame if names is None else frame.assign(**{column: names})


def to_frame(items: Any, settings: Mapping[str, Any]) -> Any:
    """Convert :class:`Items` to a DataFrame, and return any other data unchanged.

    Args:
        items: A result of :func:`read_items`.
        settings: The run's unvalidated ``[data]`` table, which names the columns.

    Returns:
        A DataFrame. Unless its inputs are named numbers, texts or images, ``attrs`` has their type.

    Raises:
        ValueError: If there are no samples, or not one label for each.
    """
    if not isinstance(items, Items):
        return items
    if not len(items):
        hint = "Leave it out."
        raise ArgumentError("$key has no rows.", key=items.key, code="empty_site", hint=hint)
    wanted = wanted_columns(settings)
    column = items.sample_column(wanted)
    if column is None:
        frame = pd.DataFrame(
            {n: list(map(to_storage, cells)) for n, cells in items.columns.items()}
        )
        if any(is_array(items.columns[name][0]) for name in wanted if name in frame):
            frame.attrs[INPUT_TYPE] = "array"
        return frame
    frame = _samples_to_frame(items.columns[column], settings, items.key)
    label = settings.get("label_column", "label")
    if items.labels(label) is not None:
        frame[label] = _stack_labels(items.labels(label), len(frame), items.key)
    for name in (settings.get("group_column", ""), settings.get("domain_column", "")):
        if items.is_named and name in items.columns:
            frame[name] = items.columns[name]
    if has_groups(items):
        name = settings.get("group_column") or GROUPS
        frame[name] = read_groups(items.columns[GROUPS], len(frame), items.key)
    return frame


def converted_type(source: Any) -> str | None:
    """Return the input type of the first result of :func:`to_frame` in nested lists and dicts."""
    if isinstance(source, dict | list):
        parts = source.values() if isinstance(source, dict) else source
        return next(filter(None, map(converted_type, parts)), None)
    return source.attrs.get(INPUT_TYPE) if isinstance(source, pd.DataFrame) else None


def class_column(frame: Any) -> ClassColumn | None:
    """Return the classes that :func:`to_frames` gave a DataFrame, if any."""
    return frame.attrs.get(CLASSES) if isinstance(frame, pd.DataFrame) else None


def _merge_classes(
    column: str,
    labels: Mapping[str, DatasetLabels],
    names: Mapping[str, Sequence[str | None]],
    *,
    keep_absent: bool,
) -> ClassColumn:
    """Order the classes as the first Dataset that declares them all does, or else by name.

    Args:
        column: The name of the label column.
        labels: The labels of each Dataset.
        names: The class of each of its items.
        keep_absent: Whether to keep declared classes that no item has.
    """
    numberings = [own for part in labels.values() if part.has_names for own in part.numberings]
    groups = [own.values() for own in numberings] if keep_absent else list(names.values())
    classes = {name for group in groups for name in group if name is not None}
    for numbering in numberings:
        original = {name: number for number, name in numbering.items() if name in classes}
        if len(original) == len(classes):
            return ClassColumn(column, tuple(original), original)
    return ClassColumn(column, sort_class_names(classes), {})


def _with_classes(frame: Any, names: Sequence[str | None], classes: ClassColumn) -> Any:
    """Return a copy of a table whose labels are the indices of ``names`` among the classes."""
    positions = {name: index for index, name in enumerate(classes.names)}
    indices = [UNLABELED if name is None else positions[name] for name in names]
    if is_arrow_dataset(frame):
        feature = import_optional("datasets").ClassLabel(names=list(classes.names))
        inputs = frame.remove_columns(classes.column).flatten_indices(keep_in_memory=True)
        return inputs.add_column(classes.column, indices, feature=feature)
    frame = to_pandas(frame).assign(**{classes.column: indices})
    frame.attrs[CLASSES] = classes
    return frame


def _samples_to_frame(samples: Any, settings: Mapping[str, Any], key: str) -> pd.DataFrame:
    """Convert whole samples. Vectors become table rows, but integer tensors are token IDs."""
    first = next(iter(samples))  # A Series may have any index.
    has_ids = is_tensor(first) and not first.is_floating_point()
    if isinstance(first, str):
        kind = "text"
        frame = pd.DataFrame({settings.get("text_column", "text"): samples})
    elif np.ndim(first) == 1 and not has_ids:
        kind = "table"
        check_one_shape(samples, f"`{key}`")
        frame = pd.DataFrame(np.stack(list(map(_to_numpy, samples)))).add_prefix("x")
    else:
        kind = "image" if is_image(first) else "array"
        name, *_ = settings.get("input_columns") or ["x"]
        frame = pd.DataFrame({name: [encode_cell(_to_numpy(sample)) for sample in samples]})
    frame.attrs[INPUT_TYPE] = kind
    return frame


def _stack_labels(labels: Any, count: int, key: str) -> Any:
    """Return the labels of ``count`` samples, shape (count,)."""
    hint = f"Pass one label per sample, with the samples on the first axis. {SEE_MULTI_LABEL}"
    try:
        y = _to_numpy(list(map(_to_numpy, labels)) if isinstance(labels, list) else labels)
    except ValueError as error:
        raise ArgumentError("The labels of $key differ in shape.", key=key, hint=hint) from error
    if y.shape not in ((count,), (count, 1)):
        message = f"$key has {count} samples, but its labels have shape $value."
        raise ArgumentError(message, key=key, value=y.shape, hint=hint)
    return y.ravel()


def to_storage(cell: Any) -> Any:
    """Convert a cell of a dict to a value that Parquet can store."""
    if is_image(cell):
        return {"bytes": encode_cell(_to_numpy(cell))}  # like the storage of `datasets.Image`
    has_axes = is_array(cell) and cell.ndim > 1
    return encode_cell(from_tensor(cell)) if has_axes else from_tensor(cell)


def _to_numpy(value: Any) -> Any:
    if is_image(value):  # It may have a palette.
        from fedkd.data.pixels import standardize  # noqa: PLC0415  # imports Pillow

        value = standardize(value)
    return np.asarray(from_tensor(value))
