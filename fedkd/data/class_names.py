"""Renaming, filtering and merging of class names across data sources."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fedkd.data.catalog.recipes import unknown_name_error
from fedkd.data.class_table import ClassTable
from fedkd.data.config import LabelsConfig
from fedkd.data.readers.cleaning import (
    all_numeric,
    sort_class_names,
    to_class_name,
)
from fedkd.data.readers.sources import Points, Source
from fedkd.data.unlabeled import find_unlabeled
from fedkd.errors import DataError, Notice


def rename_classes(source: Source, rename: Mapping[str, str]) -> Source:
    """Apply ``labels.rename`` to the labels of a source, and list the resulting classes."""
    names = {name: rename.get(name, name) for name in get_class_names(source)}
    tables = {
        split: replace(table, label=tuple([names[name] for name in table.label or ()]))
        for split, table in source.tables.items()
    }
    return replace(source, tables=tables, classes=tuple(dict.fromkeys(names.values())))


def get_class_names(source: Source) -> tuple[str, ...]:
    """Return the class names that a source declares, or else its sorted distinct labels."""
    if source.class_names is not None:
        return source.class_names
    return sort_class_names(set[str]().union(*(t.label or () for t in source.tables.values())))


def merge_class_names(sources: Sequence[Source]) -> tuple[tuple[str, ...], bool]:
    """Return the union of the sources' classes, and whether their order is only alphabetical."""
    first = sources[0]
    names = sort_class_names(name for s in sources for name in s.classes)
    if all(len(source.classes) == len(names) for source in sources):
        return first.classes, first.class_names is None and not all_numeric(names)
    return names, not all_numeric(names)


def read_rename(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the ``rename`` of an unvalidated ``labels`` table. Validation reports a wrong one."""
    rename = settings.get("rename")
    pairs = rename.items() if isinstance(rename, Mapping) else ()
    return {to_class_name(str(old)): str(new) for old, new in pairs}


def resolve_rename(
    sources: Sequence[Source], rename: Mapping[str, str], table: ClassTable
) -> dict[str, str]:
    """Combine ``labels.rename`` with the ``table``'s spellings, or raise :class:`DataError`."""
    by_source = list(map(get_class_names, sources))
    names = sorted(set[str]().union(*by_source))
    given = {_find_name("rename", old, names): new for old, new in rename.items()}
    implied = {old: given.get(new, new) for old, new in table.spellings(by_source).items()}
    return implied | given


def filter_class_names(names: tuple[str, ...], keep: tuple[str, ...] | None) -> tuple[str, ...]:
    """Apply ``labels.keep``; raise :class:`DataError` unless two or more classes remain."""
    selected = names if keep is None else tuple(_find_name("keep", name, names) for name in keep)
    if len(set(selected)) != len(selected) or len(selected) < 2:
        message = "At least two distinct classes are required, but $key gives $value."
        key = "data.label_column" if keep is None else "labels.keep"
        raise DataError(message, key=key, value=list(selected), code="too_few_classes")
    return selected


def drop_markers(
    names: tuple[str, ...],
    sources: Sequence[Source],
    labels: LabelsConfig,
    inherited: Collection[str] = (),
) -> tuple[str, ...]:
    """Remove the ``names`` that only mark rows as unlabeled.

    Args:
        names: The labels of all sources.
        sources: The sources, whose declared classes are kept.
        labels: The ``[labels]`` settings. The classes that they list or place are kept too.
        inherited: So are those of a parent.
    """
    declared = {*inherited, *(labels.keep or ())}.union(*(s.class_names or () for s in sources))
    for positions in (labels.values, labels.coordinates):
        if isinstance(positions, dict):
            declared.update(positions)
        elif positions and len(positions) == len(names):
            return names
    is_table = sources[0].tables["train"].inputs.name == "table"
    markers = find_unlabeled(names, declared=declared, is_table=is_table)
    return tuple(name for name in names if name not in markers)


def count_inferred_classes(sources: Sequence[Source], declared: Collection[str]) -> dict[str, int]:
    """Count the people of each class that is known only from the rows of these renamed sources."""
    public = {*declared}.union(*(s.classes for s in sources if s.class_names is not None))
    counts = Counter[str]()
    people: set[tuple[str, object]] = set()
    for table in (table for source in sources for table in source.tables.values()):
        if len(group := table.annotations.get("group", ())):
            people.update(zip(table.label or (), group, strict=False))
        else:
            counts.update(table.label or ())
    counts.update(name for name, _ in people)
    return {name: count for name, count in counts.items() if name not in public}


def merge_coordinates(
    sources: Sequence[Source], kind: str, rename: Mapping[str, str], names: Sequence[str]
) -> tuple[Points | None, tuple[str, ...]]:
    """Merge the positions that data sources assign to their classes.

    Args:
        sources: The data sources, with their original class names.
        kind: "values" for ordinal values, or "coordinates".
        rename: Maps original class names to merged ones.
        names: The merged class names that need a position.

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
