"""The table in which sites, files, teachers and ``score`` look up the class of a label.

It is built first, from what is declared: the classes of a parent, a ``ClassLabel`` or a file of
class names. A class is found by its name in any letter case, or by its declared number.
"""

from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Self

import numpy as np

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd.columns.cells import Coded
from fedkd.data.readers.cleaning import match_letter_case, to_label
from fedkd.data.schema.categories import merge_letter_cases


@dataclass(frozen=True)
class ClassTable:
    """The declared classes.

    Attributes:
        inherited: The label that an earlier student predicts for each class name.
        numberings: The class names of each source that declares them, in the order of its numbers.
        renamed: The earlier student's ``labels.rename``.

    Example:
        >>> table = ClassTable(numberings=[("bad", "good")])
        >>> table.spellings([["bad", "good"], ["0", "1"], ["Good"]])
        {'Good': 'good', '0': 'bad', '1': 'good'}
    """

    inherited: Mapping[str, Any] = field(default_factory=dict)
    numberings: Sequence[Sequence[str]] = ()
    renamed: Mapping[str, str] = field(default_factory=dict)

    def __hash__(self) -> int:
        return hash(tuple(self.inherited))

    def with_sources(self, declared: Iterable[Sequence[str] | None]) -> Self:
        """Add each source's class names, if it declares any."""
        return replace(self, numberings=list(dict.fromkeys(map(tuple, filter(None, declared)))))

    @cached_property
    def names(self) -> frozenset[str]:
        """All declared classes."""
        return frozenset(self.inherited).union(*self.numberings)

    @cached_property
    def by_number(self) -> dict[str, str]:
        """The class of each declared number, or nothing if some number has several meanings."""
        pairs = {(str(n), name) for names in self.numberings for n, name in enumerate(names)}
        pairs |= {(str(n), name) for name, n in self.inherited.items() if type(n) is int}
        numbers = dict(sorted(pairs))
        is_one_to_one = len(pairs) == len(numbers) == len(set(numbers.values()))
        is_a_name = any(number != numbers[number] for number in numbers.keys() & self.names)
        return numbers if is_one_to_one and not is_a_name else {}

    def spellings(self, sites: Sequence[Collection[str]]) -> dict[str, str]:
        """Return the class of each label that is not its name, given the labels of each site.

        A class that sites spell in different letter cases gets the name that most of them give it,
        unless it is inherited.
        """
        numbers = {label for own in sites for label in own if label.isdecimal()} - self.names
        known = self.by_number
        counts_from_one = numbers == {str(number + 1) for number in range(len(known))}
        # Only an update can bring a number that stands for a new class.
        are_declared = numbers <= known.keys() or bool(self.inherited and not counts_from_one)
        numbered = {n: known[n] for n in known if n in numbers and are_declared}
        labels = set[str]().union(*sites).difference(self.inherited)
        renamed = {old: new for old, new in self.renamed.items() if old in labels}
        return merge_letter_cases(sites, self.inherited) | numbered | renamed


NO_CLASSES = ClassTable()


def find_classes(labels: AnyArray, classes: AnyArray) -> Int64Array:
    """Return the index of the class that each label equals or names, or else -1.

    Example:
        >>> labels = np.array([2.0, b"ill", "ILL", "well"], object)
        >>> find_classes(labels, np.array(["2", "ill"])).tolist()
        [0, 1, 1, -1]
    """
    by_value = {label: index for index, label in enumerate(classes.tolist())}
    by_name = {to_label(label): index for label, index in by_value.items()}
    cells = Coded.of(labels.tolist())
    names = match_letter_case(map(to_label, cells.values), list(by_name))

    def find(label: object) -> int:
        name = to_label(label)
        index = by_value.get(label) if isinstance(label, Hashable) else None
        return by_name.get(names.get(name, name), -1) if index is None else index

    return cells.apply(find, np.int64)
