"""Label encoding, and merging of class names across data sources."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.data.readers.cleaning import all_numeric, sort_class_names, to_class_name
from fedkd.data.readers.sources import Points, Source
from fedkd.data.samples import unknown_name_error
from fedkd.errors import DataError, Notice


@dataclass(frozen=True)
class EncodedSource:
    """A data source with integer-encoded labels.

    Attributes:
        source: The source before encoding.
        class_names: Class names after applying ``labels.rename``.
        labels: Indices into ``class_names`` for each split, shape (num_samples,).
    """

    source: Source
    class_names: tuple[str, ...]
    labels: dict[str, Int64Array]


def encode_labels(source: Source, rename: Mapping[str, str]) -> EncodedSource:
    """Rename the classes of a source and encode its labels as class indices."""
    names = get_class_names(source)
    new_names = {name: rename.get(name, name) for name in names}
    renamed = tuple(dict.fromkeys(new_names.values()))
    index = {name: renamed.index(new) for name, new in new_names.items()}
    labels = {
        split: np.array([index[name] for name in table.label or ()], dtype=np.int64)
        for split, table in source.tables.items()
    }
    return EncodedSource(source, renamed, labels)


def get_class_names(source: Source) -> tuple[str, ...]:
    """Return the class names that a source declares, or else its sorted distinct labels."""
    if source.class_names is not None:
        return source.class_names
    return sort_class_names(name for table in source.tables.values() for name in table.label or ())


def merge_class_names(sources: Sequence[EncodedSource]) -> tuple[str, ...]:
    """Return the union of the sources' class names, sorted unless all have the same classes."""
    if _have_same_classes(sources):
        return sources[0].class_names
    return sort_class_names(name for source in sources for name in source.class_names)


def is_alphabetical(sources: Sequence[EncodedSource]) -> bool:
    """Return whether :func:`merge_class_names` falls back to alphabetical order."""
    declared = _have_same_classes(sources) and sources[0].source.class_names is not None
    return not declared and not all_numeric(
        name for source in sources for name in source.class_names
    )


def _have_same_classes(sources: Sequence[EncodedSource]) -> bool:
    return all(set(source.class_names) == set(sources[0].class_names) for source in sources)


def resolve_rename(sources: Sequence[Source], rename: Mapping[str, str]) -> dict[str, str]:
    """Match the keys of ``labels.rename`` to class names, or raise :class:`DataError`."""
    names = sorted({name for source in sources for name in get_class_names(source)})
    return {_find_name("rename", old, names): new for old, new in rename.items()}


def filter_class_names(names: tuple[str, ...], keep: tuple[str, ...] | None) -> tuple[str, ...]:
    """Apply ``labels.keep``; raise :class:`DataError` unless two or more classes remain."""
    selected = names if keep is None else tuple(_find_name("keep", name, names) for name in keep)
    if len(set(selected)) != len(selected) or len(selected) < 2:
        message = "At least two distinct classes are required, but $key gives $value."
        key = "data.label_column" if keep is None else "labels.keep"
        raise DataError(message, key=key, value=list(selected), code="too_few_classes")
    return selected


def merge_coordinates(
    sources: Sequence[Source], kind: str, rename: Mapping[str, str], names: Sequence[str]
) -> tuple[Points | None, tuple[str, ...]]:
    """Merge the ordinal "values" or "coordinates" (``kind``) that data sources assign to classes.

    Returns:
        The position of each class in ``names``, or None unless each has exactly one after
        renaming, and any warnings.
    """
    declared: dict[str, set[tuple[float, ...]]] = {}
    for source in sources:
        points: Points = getattr(source, kind) or {}
        for name, point in points.items():
            declared.setdefault(rename.get(name, name), set()).add(point)
    if not all(name in declared for name in names):
        return None, ()
    ambiguous = [name for name in names if len(declared[name]) > 1]
    if ambiguous:
        message = (
            f"Ignoring the dataset's class {kind} because they conflict for the merged classes "
            f"{', '.join(ambiguous)}. Set `labels.{kind}` explicitly."
        )
        return None, (Notice(message, code="conflicting_positions", classes=ambiguous),)
    return {name: next(iter(declared[name])) for name in names}, ()


def _find_name(key: str, name: str, names: Collection[str]) -> str:
    """Return the sources' spelling of a class name, treating "1.0" as "1"."""
    for spelling in (name, to_class_name(name)):
        if spelling in names:
            return spelling
    raise unknown_name_error("class", f"labels.{key}", name, names)
