"""Read the lists of a ``label_map``, which declare that a teacher's class includes several."""

from collections.abc import Iterable, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.data.class_table import NO_CLASSES, ClassTable
from fedkd.errors import ModelError, StructuredError, closest

type LabelMap = Mapping[str, str | tuple[str, ...]]


def mapped_names(name: str, label_map: LabelMap) -> tuple[str, ...]:
    """Return the student's names for a teacher's class. An empty list keeps it as it is."""
    target = label_map.get(name) or name
    return (target,) if isinstance(target, str) else tuple(dict.fromkeys(target))


def check_cycles(
    label_maps: Iterable[LabelMap], key: str, error: type[StructuredError] = ModelError
) -> None:
    """Refuse a class that includes itself, also by way of other classes or teachers."""
    graph: TopologicalSorter[str] = TopologicalSorter()
    for label_map in label_maps:
        for name, members in label_map.items():
            if not isinstance(members, str) and tuple(members) != (name,):
                graph.add(name, *members)
    try:
        graph.prepare()
    except CycleError as cycle:
        path = " includes ".join(map(repr, reversed(cycle.args[1])))
        message = "The nesting in $key is circular: $value."
        hint = "A list names only the finer classes. To keep a class as it is, map it to []."
        raise error(message, key=key, value=path, code="circular_nesting", hint=hint) from None


def declared_nesting(
    label_map: LabelMap,
    class_names: Sequence[str],
    *,
    table: ClassTable = NO_CLASSES,
    key: str = "teacher.label_map",
    error: type[StructuredError] = ModelError,
) -> Int64Array:
    """Return a teacher's row of a :mod:`~fedkd.aggregation.nesting`.

    An output that is no class of the student gets an index beyond the classes.

    Example:
        >>> declared_nesting({"pet": ("cat", "dog"), "other": ()}, ["cat", "dog", "other", "ox"])
        array([ 4,  4,  2, -1])
    """
    check_cycles([label_map], key, error)
    lists = [name for name, target in label_map.items() if not isinstance(target, str)]
    table = table.with_classes(class_names)
    positions = {name: index for index, name in enumerate(class_names)}
    nesting = np.full(len(class_names), -1)
    for number, name in enumerate(lists):
        members = []
        for member in table.look_up(mapped_names(name, label_map)).values():
            if member not in positions:
                message = f"$key names $value, but the classes are {', '.join(class_names)}."
                raise error(message, key=key, value=member, suggestion=closest(member, class_names))
            members.append(positions[member])
        head = members[0]
        if len(members) > 1:
            head = positions.get(table.look_up([name])[name], len(class_names) + number)
            members += [head] * (head < len(class_names))
        if taken := [class_names[member] for member in members if nesting[member] >= 0]:
            message = "$key puts $value into two classes, but a teacher's classes cannot overlap."
            raise error(message, key=key, value=taken[0])
        nesting[members] = head
    return nesting
