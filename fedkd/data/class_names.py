"""Label names: from what rows hold to one list of names over all sources."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.data.readers.cleaning import all_numeric, sort_class_names, to_class_name
from fedkd.data.readers.sources import Points, Source
from fedkd.errors import DataError, expected, one_of


@dataclass(frozen=True)
class EncodedSource:
    """A source whose labels have names.

    Attributes:
        source: the source as it was read.
        class_names: its label names, renamed.
        labels: index into ``class_names`` of every row, (rows,), by split.
    """

    source: Source
    class_names: tuple[str, ...]
    labels: dict[str, Int64Array]


def encode_labels(source: Source, rename: Mapping[str, str]) -> EncodedSource:
    """Turn the labels of every row of a source into indices of its renamed names."""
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
    """Return the label names that a source declares, or else those of its rows, in order."""
    if source.class_names is not None:
        return source.class_names
    return sort_class_names(name for table in source.tables.values() for name in table.label or ())


def merge_class_names(sources: Sequence[EncodedSource]) -> tuple[str, ...]:
    """Return the label names of a union of sources.

    The first source's order where all hold the same set, otherwise every name, sorted.
    """
    if _agree(sources):
        return sources[0].class_names
    return sort_class_names(name for source in sources for name in source.class_names)


def is_alphabetical(sources: Sequence[EncodedSource]) -> bool:
    """Return whether :func:`merge_class_names` has no other order to go by than that of the alphabet."""
    declared = _agree(sources) and sources[0].source.class_names is not None
    return not declared and not all_numeric(name for one in sources for name in one.class_names)


def _agree(sources: Sequence[EncodedSource]) -> bool:
    return all(set(source.class_names) == set(sources[0].class_names) for source in sources)


def resolve_rename(sources: Sequence[Source], rename: Mapping[str, str]) -> dict[str, str]:
    """Return ``labels.rename`` with old names as the sources have them.

    Raises :class:`DataError` for a name that no source has.
    """
    names = sorted({name for source in sources for name in get_class_names(source)})
    return {_find_name("rename", old, names): new for old, new in rename.items()}


def filter_class_names(names: tuple[str, ...], keep: tuple[str, ...] | None) -> tuple[str, ...]:
    """Return the names in use, ``keep`` or all; raise :class:`DataError` for fewer than two."""
    in_use = names if keep is None else tuple(_find_name("keep", name, names) for name in keep)
    if len(set(in_use)) != len(in_use) or len(in_use) < 2:
        remedy = "another column as data.label_column" if keep is None else "another labels.keep"
        relation = "be two or more different names"
        raise DataError(expected("labels", list(in_use), relation, remedy))
    return in_use


def merge_coordinates(
    sources: Sequence[Source], kind: str, rename: Mapping[str, str], names: Sequence[str]
) -> tuple[Points | None, tuple[str, ...]]:
    """Return the point of every name that the sources declare, and warnings.

    Args:
        sources: the sources as they were read.
        kind: which of their points, "values" or "coordinates".
        rename: new names by old ones.
        names: the names that need a point.

    Returns:
        None unless every name has one and only one point after renaming.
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
        return None, (
            f"labels {', '.join(ambiguous)} were merged from labels with different {kind}; "
            f"none are used unless labels.{kind} gives them",
        )
    return {name: next(iter(declared[name])) for name in names}, ()


def _find_name(key: str, name: str, names: Collection[str]) -> str:
    """Return a label's name as the sources have it; 1.0 in a file is the label 1."""
    for spelling in (name, to_class_name(name)):
        if spelling in names:
            return spelling
    raise DataError(expected(f"labels.{key}", name, "be a label", one_of(name, names)))
