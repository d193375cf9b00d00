"""Conversion of one split of a site, such as ``(X, y)`` or a Dataset, to a table."""

import os
from collections.abc import Mapping, Sequence, Sized
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from fedkd._utils.imports import import_optional
from fedkd.columns.dataframes import is_dataframe, is_records, to_pandas
from fedkd.data.class_table import ClassTable
from fedkd.data.objects.classes import (
    UNLABELED,
    DatasetLabels,
    declare_classes,
    name_items,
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
    is_dataset,
    is_image,
    is_tensor,
)
from fedkd.data.types.image_paths import refuse_guessed_paths
from fedkd.data.types.python_samples import are_texts, check_same_order, column_names, read_samples
from fedkd.errors import SEE_MULTI_LABEL, ArgumentError, ArgumentTypeError

# Keys in the `attrs` of a converted DataFrame
INPUT_TYPE = "fedkd.input_type"
CLASSES = "fedkd.classes"
SPLITS_HINT = (
    "Pass a site's splits as `{'train': train, 'test': test}`, and a DataLoader as its `.dataset`."
)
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


def is_frame(value: Any) -> bool:
    """Return whether ``value`` is a pandas, polars or Arrow table or a Hugging Face Dataset."""
    return is_arrow_dataset(value) or is_dataframe(value)


def _has_parts(value: Any) -> bool:
    return isinstance(value, tuple | list) and len(value) in (2, 3) and not is_records(value)


def is_labeled(value: Any) -> bool:
    """Return whether a value is ``(X, y)`` or ``(X, y, groups)``, and not two sites or splits."""
    if not _has_parts(value) or np.isscalar(value[0]) or not isinstance(value[1], Sized):
        return False
    X, y, *_ = value
    if is_frame(y) and not is_dataset(y):
        names = set(column_names(y) or ())
        return len(names) == 1 and names != set(column_names(X) or ())
    is_loader = hasattr(y, "batch_sampler")
    is_split = isinstance(y, str | os.PathLike | Mapping | Items) or is_dataset(y) or is_loader
    return not (is_split or is_records(y) or (_has_parts(y) and not np.isscalar(y[0])))


def read_split(data: Any, key: str) -> Any:
    """Read one split of a site, as far as that is possible without knowing its columns' roles.

    Returns:
        A pandas DataFrame, a Hugging Face Dataset, or :class:`Items` for anything else.

    Raises:
        ValueError: If ``y`` or the groups are in another order than ``X``.
        TypeError: If ``data`` has an unsupported type.
    """
    if not is_labeled(data):
        samples = read_samples(data, key)
        is_whole = is_frame(samples) or isinstance(samples, Items)
        return samples if is_whole else Items({"x": samples}, key)
    X, *others = data
    for name, other in zip(("y", "groups"), others, strict=False):
        check_same_order(X, other, key, name)
    X = read_samples(X, key)
    dataset = None
    if isinstance(X, Items):
        dataset = X.dataset
        column = X.sample_column(["text"])
        X = to_frame(X, {}) if column is None else X.columns[column]
    return Items(dict(zip(("x", "y", GROUPS), (X, *others), strict=False)), key, dataset=dataset)


def check_is_split(data: Any, key: str) -> None:
    """Refuse what is neither a table, a Dataset nor ``(X, y)``, such as two splits in a tuple."""
    is_table = is_frame(data) or is_records(data) or isinstance(data, Items)
    if is_table or is_dataset(data) or is_labeled(data):
        return
    if _has_parts(data) and is_frame(data[1]) and column_names(data[1]) != column_names(data[0]):
        _read_labels(data[1], len(data[0]), key)  # Several targets get their own hint.
    if _has_parts(data):
        message = "$key is read as (X, y), but its second item holds samples, rather than labels."
        raise ArgumentTypeError(message, key=key, code="splits_as_pair", hint=SPLITS_HINT)
    message = "$key must be a DataFrame, a Dataset, a file or an (X, y) pair, not $value."
    hint = f"Pass one entry per site, as in `[(X1, y1), (X2, y2)]`. {SPLITS_HINT}"
    raise ArgumentTypeError(message, key=key, value=type(data).__name__, hint=hint)


def has_groups(data: Any) -> bool:
    """Return whether a result of :func:`read_split` was given as ``(X, y, groups)``."""
    return isinstance(data, Items) and GROUPS in data.columns


def _read_groups(groups: Any, count: int, key: str) -> Any:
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
    table = declare_classes(labels)
    names = {key: part.names_in(table) for key, part in labels.items()} if table else {}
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
    items = read_split(data, key)
    frame = to_frame(items, settings)
    column = settings.get("label_column", "label")
    expected = {name: number for number, name in enumerate(settings.get("class_names", ()))}
    labels = trace_labels(items, column) if isinstance(items, Items) and expected else None
    names = None if labels is None else name_items(labels, ClassTable(expected), key)
    return frame if names is None else frame.assign(**{column: names})


def to_frame(items: Any, settings: Mapping[str, Any]) -> Any:
    """Convert :class:`Items` to a DataFrame, and return a table unchanged.

    Args:
        items: A result of :func:`read_split`.
        settings: The run's unvalidated ``[data]`` table, which names the columns.

    Returns:
        A DataFrame. Unless its inputs are named numbers, texts or images, ``attrs`` has their type.

    Raises:
        ValueError: If there are no samples, or not one label for each.
    """
    if not isinstance(items, Items):
        return items
    key = items.key
    if not len(items):
        raise ArgumentError("$key has no rows.", key=key, code="empty_site", hint="Leave it out.")
    wanted = wanted_columns(settings)
    column = items.sample_column(wanted)
    if column is None:
        frame = pd.DataFrame(
            {n: list(map(to_storage, cells)) for n, cells in items.columns.items()}
        )
        if any(is_array(items.columns[name][0]) for name in wanted if name in frame):
            frame.attrs[INPUT_TYPE] = "array"
        return frame
    frame = _samples_to_frame(items.columns[column], settings, key)
    label = settings.get("label_column", "label")
    if items.labels(label) is not None:
        if label in frame:
            message = "X of $key contains the label column $value."
            hint = (
                "Drop it from X. If it is a feature, give y another name with `data.label_column`."
            )
            raise ArgumentError(message, key=key, value=label, hint=hint)
        frame[label] = _read_labels(items.labels(label), len(frame), key)
    for name in (settings.get("group_column", ""), settings.get("domain_column", "")):
        if items.is_named and name in items.columns:
            frame[name] = items.columns[name]
    if has_groups(items):
        name = settings.get("group_column") or GROUPS
        frame[name] = _read_groups(items.columns[GROUPS], len(frame), key)
    return frame


def converted_type(frame: Any) -> str | None:
    """Return the input type that :func:`to_frame` found for samples without column names."""
    return frame.attrs.get(INPUT_TYPE) if isinstance(frame, pd.DataFrame) else None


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
    """Convert ``X``. Vectors become table rows, but integer tensors are token IDs."""
    if column_names(samples) is not None:
        return pd.DataFrame(samples[:] if is_arrow_dataset(samples) else samples).copy(deep=False)
    first = next(iter(samples))  # A Series may have any index.
    if isinstance(first, list) and first and not isinstance(first[0], str):
        check_one_shape(samples, f"`{key}`")
    has_ids = is_tensor(first) and not first.is_floating_point()
    if is_image(first) or has_ids or _num_axes(first) > 1:
        kind = "image" if is_image(first) else "array"
        name, *_ = settings.get("input_columns") or ["x"]
        frame = pd.DataFrame({name: [encode_cell(_to_numpy(sample)) for sample in samples]})
    elif np.isscalar(first) or not hasattr(first, "__len__"):
        kind = "text"
        frame = pd.DataFrame({settings.get("text_column", "text"): _read_texts(samples, key)})
    else:
        kind = "table"
        frame = pd.DataFrame(_stack_rows(samples, key)).add_prefix("x").infer_objects()
    frame.attrs[INPUT_TYPE] = kind
    return frame


def _num_axes(sample: Any) -> int:
    """Count a sample's axes. Uneven nested lists are a row, and a later step names their column."""
    with suppress(ValueError):
        return int(sample.ndim if hasattr(sample, "ndim") else np.ndim(sample))
    return 1


def _read_texts(samples: Any, key: str) -> Any:
    """Return single values as an array of shape (num_samples,), if most of them are texts."""
    cells = np.fromiter(samples, object, len(samples))
    refuse_guessed_paths(cells, key, "pass DataFrames and name their column in `data.text_column`")
    if not are_texts(cells):
        raise _shape_error(cells.shape, key)
    return cells


def _stack_rows(samples: Any, key: str) -> Any:
    """Return vectors as an array of shape (num_samples, num_features), with their cells' types."""
    if is_array_list(samples):
        check_one_shape(samples, f"`{key}`")
        array = np.stack(list(map(_to_numpy, samples)))
    else:
        array = (
            _to_numpy(samples) if getattr(samples, "ndim", 1) > 1 else np.array([*samples], object)
        )
    if array.ndim != 2 or not array.shape[1]:
        raise _shape_error(array.shape, key)
    return array


def _shape_error(shape: tuple[int, ...], key: str) -> ArgumentError:
    message = "X of $key must be texts or have shape (num_samples, num_features), not $value."
    hint = "Reshape it with `X.reshape(len(X), -1)`, or pass a numeric array of any shape."
    return ArgumentError(message, key=key, value=shape, hint=hint)


def _read_labels(y: Any, count: int, key: str) -> Any:
    """Return labels with their type, shape (count,). Rows are matched by position, not by index."""
    hint = f"Pass one label per sample, with the samples on the first axis. {SEE_MULTI_LABEL}"
    y = to_pandas(from_tensor(y))
    y = y.iloc[:, 0] if isinstance(y, pd.DataFrame) and y.shape[1] == 1 else y
    if isinstance(y, list) and all(hasattr(label, "shape") for label in y):  # from a Dataset
        if len({label.shape for label in y}) > 1:
            raise ArgumentError("The labels of $key differ in shape.", key=key, hint=hint)
        y = np.array(list(map(_to_numpy, y)))
    dtype = getattr(y, "dtype", None)
    labels = np.asarray(y, None if isinstance(dtype, np.dtype) and dtype.kind in "biuf" else object)
    if labels.shape not in ((count,), (count, 1)):
        message = f"X of $key has {count} samples, but y has shape $value."
        raise ArgumentError(message, key=key, value=labels.shape, hint=hint)
    return pd.Categorical(y) if isinstance(dtype, pd.CategoricalDtype) else labels.ravel()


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
