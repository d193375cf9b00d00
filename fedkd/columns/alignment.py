"""Alignment by name of the public arguments that have one entry per class or teacher.

A Series, DataFrame or dict is matched by its labels, or refused. Lists, arrays and tensors are read
by position, and so is a default pandas index whose numbers are not names.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

import numpy as np

from fedkd.columns.dataframes import is_dataframe, to_pandas
from fedkd.errors import ArgumentError, closest

Axis = Sequence[Any] | int
"""The names along an axis, or only its length, in which case its indices are the names."""
Match = Literal["exact", "subset", "superset"]


def align(key: str, values: Any, *axes: Axis, match: Match = "exact") -> Any:
    """Put the labeled axes of an argument in order. The caller validates its shape and values.

    Args:
        key: Name of the argument in errors.
        values: The argument. The outer keys of nested dicts are the first axis.
        axes: The expected names along each of its leading axes.
        match: With ``subset``, entries that the last axis lacks are 0, as for a client's class
            counts. With ``superset``, further labels are ignored. Those of a 0 always are.

    Returns:
        Nested lists, or ``values`` itself if it cannot have labels.

    Raises:
        ValueError: If a label is unknown, missing or repeated.

    Example:
        >>> align("class_prior", {"ok": 8, "fraud": 2}, ["fraud", "ok"])
        [2, 8]
    """
    labels, entries = _split(values)
    if entries is None:
        return values
    axis, *inner = axes
    if labels is not None:
        own_match = "exact" if inner and match == "subset" else match
        entries = _reorder(key, labels, entries, axis, own_match)
    return [align(key, entry, *inner, match=match) for entry in entries] if inner else entries


def align_columns(key: str, values: Any, axis: Axis) -> Any:
    """Like :func:`align`, for the columns of a DataFrame or dict with one row per sample."""
    if is_dataframe(values):
        values = to_pandas(values).T
    elif not isinstance(values, Mapping):
        return values
    return np.transpose(align(key, values, axis))


def align_cost(cost: Any, classes: Axis | None = None) -> Any:
    """Like :func:`align`, for both axes of a cost matrix. It may have further named classes."""
    cost = to_pandas(cost)
    if is_dataframe(cost) and not all(map(is_default_index, cost.axes)):
        cost = cost.rename(index=_name, columns=_name)  # A default index now holds names too.
    labels, rows = _split(cost)
    if rows is None:
        return cost
    if any((_split(row)[0] is None) != (labels is None) for row in rows):
        message = "$key must name the classes of both its rows and its columns, or of neither."
        raise ArgumentError(message, key="cost", hint="Pass `{true: {predicted: cost}}`.")
    axis = len(rows) if classes is None else classes
    return align("cost", cost, axis, axis, match="exact" if isinstance(axis, int) else "superset")


def class_axis(probs: Any) -> Axis:
    """Return the columns of probabilities, shape (num_samples, num_classes), or their number."""
    return list(to_pandas(probs).columns) if is_dataframe(probs) else int(np.shape(probs)[-1])


def find_labels(values: Any) -> list[Any] | None:
    """Return the labels of the first axis, or None if it has none or pandas' default ones."""
    labels, _ = _split(values)
    return None if labels is None or is_default_index(labels) else list(labels)


def is_labeled(values: Any) -> bool:
    """Return whether a value is a Series, DataFrame or dict, or a list that holds one."""
    labels, entries = _split(values)
    return labels is not None or any(map(is_labeled, entries or ()))


def is_default_index(index: Any) -> bool:
    """Return whether a pandas index is the ``RangeIndex`` 0, 1, ... of unlabeled data."""
    return (getattr(index, "start", None), getattr(index, "step", None)) == (0, 1)


def _split(values: Any) -> tuple[Any, list[Any] | None]:
    """Return the labels and entries of the first axis, or None for both of an array or scalar."""
    values = to_pandas(values)
    if isinstance(values, Mapping):
        return list(values), list(values.values())
    if hasattr(values, "iloc"):  # avoids importing pandas
        entries = values if values.ndim == 1 else (row for _, row in values.iterrows())
        return values.index, list(entries)
    return None, list(values) if isinstance(values, list | tuple) else None


def _reorder(key: str, labels: Any, entries: list[Any], axis: Axis, match: Match) -> list[Any]:
    """Return the entry of each name of one axis."""
    names = list(map(_name, range(axis) if isinstance(axis, int) else axis))
    found = _match_names(labels, names)
    if is_default_index(labels) and len(found) == len(names) and set(found) != set(names):
        return entries
    by_name = dict(zip(found, entries, strict=True))
    hint = f"Label its entries with {names}, or pass an array in that order."
    if isinstance(axis, int):
        hint = "The predictions have no names to match. Pass an array in their order."
    if len(by_name) < len(found):
        repeated = [name for name in by_name if found.count(name) > 1]
        raise ArgumentError("$key repeats the labels $value.", key=key, value=repeated, hint=hint)
    unknown = sorted(by_name.keys() - names)
    # `value_counts` lists unused categories, with a count of 0.
    if match != "superset" and any(np.any(by_name[name]) for name in unknown):
        message = "$key has the unknown labels $value."
        suggestion = closest(unknown[0], names)
        raise ArgumentError(message, key=key, value=unknown, hint=hint, suggestion=suggestion)
    missing = [name for name in names if name not in by_name]
    if missing and match != "subset":
        raise ArgumentError("$key has no entry for $value.", key=key, value=missing, hint=hint)
    return [by_name.get(name, 0) for name in names]


def _match_names(labels: Iterable[Any], names: Sequence[str]) -> list[str]:
    """Return the name that each label spells, or else equals in value, or else the label itself."""
    exact = set(names)
    by_value = {_value(name): name for name in names}
    return [
        label if label in exact else by_value.get(_value(label), label)
        for label in map(_name, labels)
    ]


def _name(label: Any) -> str:
    is_wrapped = isinstance(label, tuple) and len(label) == 1  # by `DataFrame.value_counts`
    return str(label[0] if is_wrapped else label)


def _value(name: str) -> str:
    """Spell 1, 1.0 and True alike, since they are the same key of a dict."""
    return {"false": "0", "true": "1"}.get(name.lower(), name.removesuffix(".0"))
