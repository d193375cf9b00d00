"""The class names behind the labels of Datasets.

An ``ImageFolder`` numbers the folders that it finds, so the label 1 can be a dog at one site and a
fox at another. Such labels must be compared by name. However, a transform or a wrapper may replace
the labels, after which the declared names no longer describe them.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence, Sized
from dataclasses import dataclass, replace
from numbers import Integral, Real
from typing import Any

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.data.class_table import NO_CLASSES, ClassTable
from fedkd.data.types.dataset_items import (
    Items,
    from_tensor,
    is_arrow_dataset,
    is_dataset,
    is_instance,
)
from fedkd.errors import ArgumentError

Numbering = Mapping[int, str]  # the class name of each label
UNLABELED = -1  # as in a Hugging Face `ClassLabel`
_INDEX_ATTRIBUTES = ("indices", "idxs")  # of `Subset` and of its usual imitations


@dataclass(frozen=True)
class DatasetLabels:
    """The labels that a Dataset yields, and the classes that it declares.

    Attributes:
        values: The label of each item, or None if it is missing.
        numberings: The classes of each underlying Dataset, which are empty if it declares none.
        stored_names: The class under which each item is stored, or None if that is unknown.
        is_relabeled: Whether some labels differ from the stored ones.
    """

    values: Sequence[Any]
    numberings: Sequence[Numbering]
    stored_names: Sequence[str | None]
    is_relabeled: bool = False

    @property
    def pairs(self) -> set[tuple[Any, str | None]]:
        """The distinct combinations of label and stored class among the labeled items."""
        pairs = set(zip(self.values, self.stored_names, strict=True))
        return pairs - {(None, None), (UNLABELED, None)}

    @property
    def has_names(self) -> bool:
        """Whether every label is known to stand for its stored class."""
        is_traced = all(name is not None for _, name in self.pairs)
        return all(self.numberings) and is_traced and not self.is_relabeled

    def is_covered_by(self, table: ClassTable) -> bool:
        """Return whether some numbering of ``table`` has each label."""
        return all(any(value in own for own in table.numberings) for value, _ in self.pairs)

    def names_in(self, table: ClassTable) -> Sequence[str | None]:
        """Return each item's class: its stored one, or else that of its number in ``table``."""
        numbers = table.numbers or {}
        return self.stored_names if self.has_names else list(map(numbers.get, self.values))


def trace_labels(data: Any, column: str) -> DatasetLabels | None:
    """Find the classes behind numeric labels, or return None if there are no such labels.

    Args:
        data: A result of ``read_dataset``, or a pandas DataFrame.
        column: The name of the label column.
    """
    cells = None
    if isinstance(data, Items):
        cells = data.labels(column)
        data = data.dataset
    elif is_arrow_dataset(data) and column in data.column_names:
        cells = data[column][:]
    elif is_instance(data, "pandas", "DataFrame") and column in data:
        cells = data[column].to_numpy(object, na_value=None)
    values = [] if cells is None else list(map(_to_scalar, cells))
    if not values or not all(value is None or isinstance(value, Real) for value in values):
        return None
    return _trace(data, np.arange(len(values)), values, column)


def declare_classes(parts: Mapping[str, DatasetLabels]) -> ClassTable | None:
    """Return the table that names the labels of several Datasets, which are given by their keys.

    Returns:
        The table, or None if no names fit all labels, but the numbers mean the same everywhere.

    Raises:
        ValueError: If the labels can be compared neither by name nor by number.
    """
    unnamed = {key: part for key, part in parts.items() if not part.has_names}
    if unnamed and not _have_common_numbers(parts.values()):
        raise unmatched_classes(next(iter(unnamed)), parts.values())
    is_relabeled = any(part.is_relabeled for part in parts.values())
    declared = _table(parts.values())
    for key, part in unnamed.items():
        has_more_classes = declared.names and not part.is_covered_by(declared)
        if has_more_classes and not (all(part.numberings) or is_relabeled):
            raise unmatched_classes(key, parts.values())  # The others' numbers may have shifted.
    table = _table(part for part in parts.values() if part.has_names)
    is_complete = table.names and all(part.is_covered_by(table) for part in unnamed.values())
    return table if is_complete else None


def name_items(labels: DatasetLabels, table: ClassTable, key: str) -> list[str | None] | None:
    """Look up the items of one Dataset among the classes of a student or a job.

    Args:
        labels: The Dataset's labels.
        table: The classes, with the label of each.
        key: The name of the Dataset in errors.

    Returns:
        The class name of each item, or None if the labels are to be taken as they are.

    Raises:
        ValueError: If no names can be used, and the Dataset seems to have other numbers.
    """
    # These are names, so a folder called 1 is not the class with that number.
    found = NO_CLASSES.with_classes(table.inherited).look_up(_table([labels]).names)
    names = set(found.values())
    shared = names & table.names
    # The folders 1, 2 and 3 overlap with the nameless classes 0, 1 and 2 only by accident.
    shares_names = bool(shared) and (shared == names or not all(map(str.isdigit, shared)))
    if shares_names and labels.has_names:
        return [name and found[name] for name in labels.stored_names]
    known = {label: name for name, label in table.inherited.items()}
    parts = [DatasetLabels(list(known), [known], list(known.values())), labels]
    if shares_names:
        is_comparable = _have_common_numbers(parts)
    else:  # Only a missing class shows that the numbers may have shifted.
        sizes = map(len, filter(None, labels.numberings))
        is_comparable = labels.is_relabeled or all(size >= len(known) for size in sizes)
    if not is_comparable:
        raise unmatched_classes(key, parts)
    return None


def unmatched_classes(key: str, parts: Iterable[DatasetLabels]) -> ArgumentError:
    """Return the error for the Dataset ``key``, whose numbers may stand for other classes."""
    declared = (tuple(names.values()) for part in parts for names in part.numberings if names)
    return ArgumentError(
        "Cannot tell which classes the labels of $key stand for. The classes are numbered as in "
        "$value.",
        key=key,
        value=list(map(list, dict.fromkeys(declared))),
        code="unmatched_classes",
        hint="Let every Dataset return class names as its labels, or number them all with the same "
        "`class_to_idx` or `ClassLabel`, without a `target_transform`.",
    )


def _table(parts: Iterable[DatasetLabels]) -> ClassTable:
    return ClassTable(numberings=[numbering for part in parts for numbering in part.numberings])


def _is_one_to_one(pairs: Collection[tuple[Any, Any]]) -> bool:
    return all(len(set(side)) == len(pairs) for side in zip(*pairs, strict=True))


def _have_common_numbers(parts: Collection[DatasetLabels]) -> bool:
    """Return whether the Datasets declare one numbering, or transform their own ones into one."""
    if _table(parts).numbers is not None:
        return True
    if _table(part for part in parts if part.has_names).numbers is None:
        return False
    pairs = {pair for part in parts for pair in part.pairs}
    names = {name for _, name in pairs}
    has_one_label_per_class = None not in names and len(names) == len(pairs)
    merges_on_purpose = any(part.is_relabeled and not _is_one_to_one(part.pairs) for part in parts)
    return has_one_label_per_class and (merges_on_purpose or _is_one_to_one(pairs))


def _trace(
    dataset: Any,
    rows: Int64Array | None,
    values: Sequence[Any],
    column: str,
    *,
    is_wrapped: bool = False,
) -> DatasetLabels:
    """Follow items through subsets, concatenations and wrappers to where classes are declared.

    Args:
        dataset: The Dataset to search.
        rows: The items' indices in it, shape (num_items,), or None if they are unknown.
        values: The labels that the outermost Dataset yielded for them.
        column: The name of the label column.
        is_wrapped: Whether the user's code lies in between, which may have replaced the labels.
    """
    unknown = DatasetLabels(values, [{}], [None] * len(values))
    if not is_dataset(dataset):
        return unknown
    numbering, targets = _read_declaration(dataset, values, column)
    if numbering:
        if targets is not None and rows is not None:
            stored = [_to_scalar(targets[row]) for row in rows.tolist()]
        elif is_wrapped:
            return replace(unknown, numberings=[numbering])
        else:
            stored = _undo_target_transform(dataset, numbering, values)
        return DatasetLabels(
            values, [numbering], list(map(numbering.get, stored)), stored != values
        )
    is_wrapped |= not type(dataset).__module__.startswith("torch.")
    inner = _inner_datasets(dataset)
    if len(inner) == 1:
        rows = _inner_rows(dataset, inner[0], rows)
        return _trace(inner[0], rows, values, column, is_wrapped=is_wrapped)
    if rows is None or not is_instance(dataset, "torch.utils.data", "ConcatDataset"):
        parts = [_trace(part, None, values, column, is_wrapped=True) for part in inner]
        return replace(unknown, numberings=[n for part in parts for n in part.numberings] or [{}])
    names = np.full(len(values), None)
    parts = []
    for part, stop in zip(dataset.datasets, dataset.cumulative_sizes, strict=True):
        start = stop - len(part)
        inside = np.flatnonzero((start <= rows) & (rows < stop))
        own = [values[index] for index in inside.tolist()]
        parts.append(_trace(part, rows[inside] - start, own, column, is_wrapped=is_wrapped))
        names[inside] = parts[-1].stored_names
    numberings = [numbering for part in parts for numbering in part.numberings]
    return DatasetLabels(values, numberings, names.tolist(), any(p.is_relabeled for p in parts))


def _read_declaration(dataset: Any, values: Sequence[Any], column: str) -> tuple[Numbering, Any]:
    """Return a Dataset's own classes, and its stored labels or None.

    PyTorch has no interface for these, so this looks for torchvision's optional attributes.
    """
    if is_arrow_dataset(dataset) or is_instance(dataset, "datasets", "IterableDataset"):
        return _read_class_label(dataset, column)
    targets: Any = getattr(dataset, "targets", None)
    are_sized = isinstance(targets, Sized) and isinstance(dataset, Sized)
    targets = list(from_tensor(targets)) if are_sized and len(targets) == len(dataset) else None
    if not (targets and isinstance(_to_scalar(targets[0]), Real)):
        targets = None
    classes = from_tensor(getattr(dataset, "class_to_idx", getattr(dataset, "classes", None)))
    if isinstance(classes, Mapping):
        has_names_first = all(isinstance(number, Integral) for number in classes.values())
        pairs = [pair[::-1] if has_names_first else pair for pair in classes.items()]
    elif isinstance(classes, Collection) and not isinstance(classes, str | set):
        # `classes = np.unique(y)` lists the labels themselves, which are no indices into it.
        lists_labels = all(isinstance(c, Real) for c in classes) and set(values) <= set(classes)
        pairs = [(int(c), int(c)) for c in classes] if lists_labels else list(enumerate(classes))
    else:
        return {}, None
    numbering = {int(n): str(name).strip() for n, name in pairs if isinstance(n, Integral)}
    # ImageNet has two classes named "crane", which must not be merged.
    return dict(sorted(numbering.items())) if _is_one_to_one(numbering.items()) else {}, targets


def _read_class_label(dataset: Any, column: str) -> tuple[Numbering, Any]:
    """Return the names of a Hugging Face ``ClassLabel``, and its cells unless they are streamed."""
    features = dataset.features or {}
    found = [name for name in features if is_instance(features[name], "datasets", "ClassLabel")]
    if column not in features and found:  # A transform renamed it.
        column = "label" if "label" in found else found[0]
    if column not in found:
        return {}, None
    targets = dataset.with_format(None)[column][:] if is_arrow_dataset(dataset) else None
    return dict(enumerate(features[column].names)), targets


def _undo_target_transform(dataset: Any, numbering: Numbering, values: Sequence[Any]) -> list[Any]:
    """Return the stored labels of a Dataset that does not list them."""
    transform = getattr(dataset, "target_transform", None)
    if transform is None:
        return list(values)
    try:
        inverse = {_to_scalar(transform(number)): number for number in numbering}
    except Exception:  # The user's function need not accept classes that the Dataset lacks.
        inverse = {}
    return list(map(inverse.get, values))


def _inner_datasets(wrapper: Any) -> list[Any]:
    """Return the Datasets that a wrapper holds, directly or in a list."""
    inner: list[Any] = []
    for value in vars(wrapper).values():
        parts = value if isinstance(value, list | tuple) else [value]
        if parts and is_dataset(parts[0]):
            inner += [part for part in parts if part is not wrapper]
    return inner


def _inner_rows(wrapper: Any, inner: Any, rows: Int64Array | None) -> Int64Array | None:
    """Guess the indices of a wrapper's items in its Dataset. The stored labels then test that."""
    if rows is None or not (isinstance(wrapper, Sized) and isinstance(inner, Sized)):
        return None
    for name in _INDEX_ATTRIBUTES:
        indices = np.asarray(from_tensor(vars(wrapper).get(name)))
        if indices.shape == (len(wrapper),) and indices.dtype.kind in "iu":
            return np.asarray(indices[rows], np.int64) % len(inner)  # Some may be negative.
    return rows if len(wrapper) == len(inner) else None


def _to_scalar(label: Any) -> Any:
    """Unwrap a label from a tensor, array or list of one element. NaN becomes None."""
    label = from_tensor(label)
    if isinstance(label, np.ndarray | np.generic):
        label = label.tolist()
    if isinstance(label, list) and len(label) == 1:
        label = label[0]
    return None if isinstance(label, float) and math.isnan(label) else label
