"""The table in which sites, files, teachers and ``score`` look up the class of a label.

It is built first, from what is declared: the classes of a parent, a ``ClassLabel`` or a file of
class names. A class is found by its name in any letter case, by its declared number, or by a name
that ``labels.rename`` replaces.
"""

import re
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Self

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Int64Array
from fedkd.columns.cells import Coded
from fedkd.data.config import LabelsConfig
from fedkd.data.labels import LabelSpec
from fedkd.data.readers.cleaning import to_class_name, to_label
from fedkd.data.schema.categories import merge_letter_cases
from fedkd.data.unlabeled import find_unlabeled


@dataclass(frozen=True)
class ClassTable:
    """The declared classes.

    Attributes:
        inherited: The label that a student predicts for each class name. While the sites are read,
            that student is the parent.
        numberings: The class name of each number, for each source that declares them.
        renamed: That student's ``labels.rename``.

    Example:
        >>> table = ClassTable().with_sources([("bad", "good")])
        >>> table.spellings([["bad", "good"], ["0", "1"], ["Good"]])
        {'Good': 'good', '0': 'bad', '1': 'good'}
    """

    inherited: Mapping[str, Any] = field(default_factory=dict)
    numberings: Sequence[Mapping[int, str]] = ()
    renamed: Mapping[str, str] = field(default_factory=dict)

    def __hash__(self) -> int:
        return hash(tuple(self.inherited))

    @classmethod
    def of(cls, class_names: Sequence[str], labels: LabelSpec) -> Self:
        """Return the table of a student with these ``class_names`` and ``labels``."""
        return cls(dict(zip(class_names, labels.decode(class_names).tolist(), strict=True)))

    def with_sources(self, declared: Iterable[Sequence[str] | None]) -> Self:
        """Add each source's class names in the order of their numbers, if it declares any."""
        distinct = dict.fromkeys(map(tuple, filter(None, declared)))
        return replace(self, numberings=[dict(enumerate(names)) for names in distinct])

    def with_settings(self, labels: LabelsConfig) -> Self:
        """Add the ``original`` labels and the ``rename`` of a scenario's ``labels``."""
        rename = {to_class_name(old): new for old, new in labels.rename.items()}
        earlier = {old: rename.get(new, new) for old, new in self.renamed.items()}
        inherited = {**self.inherited, **labels.original}
        return replace(self, inherited=inherited, renamed=earlier | rename | labels.rename)

    def with_classes(self, class_names: Iterable[str]) -> Self:
        """Make ``class_names`` the student's classes, in order. Known ones keep their label."""
        return replace(self, inherited={n: self.inherited.get(n, n) for n in class_names})

    @cached_property
    def names(self) -> frozenset[str]:
        """All declared classes."""
        return frozenset(self.inherited).union(*(own.values() for own in self.numberings))

    @cached_property
    def numbers(self) -> dict[int, str] | None:
        """The class of each declared number, or None if the declarations contradict each other."""
        pairs = {pair for numbering in self.numberings for pair in numbering.items()}
        pairs |= {(n, name) for name, n in self.inherited.items() if type(n) is int}
        numbers = dict(sorted(pairs, key=str))
        return numbers if len(pairs) == len(numbers) == len(set(numbers.values())) else None

    @cached_property
    def _by_digits(self) -> dict[str, str]:
        """Like :attr:`numbers`, for labels that are text. Those could also be a class's name."""
        numbers = {str(number): name for number, name in (self.numbers or {}).items()}
        is_a_name = any(number != numbers[number] for number in numbers.keys() & self.names)
        return {} if is_a_name else numbers

    def spellings(self, sites: Sequence[Collection[str]]) -> dict[str, str]:
        """Return the class of each label that is not its name, given the labels of each site.

        The sites may add classes. One that they spell in different letter cases gets the name that
        most of them give it, unless it is inherited.
        """
        labels = set[str]().union(*sites)
        numbered = self._read_numbers(labels, may_add=bool(self.inherited))
        unknown = labels.difference(self.inherited)
        renamed = {old: new for old, new in self.renamed.items() if old in unknown}
        return merge_letter_cases(sites, self.inherited) | numbered | renamed

    def look_up(self, labels: Collection[str]) -> dict[str, str]:
        """Return the student's class for each label of a teacher or a file, or else that label.

        Labels that all name its classes are not renamed again. ``LABEL_1`` is how Transformers
        spells the label 1, so it is the class "1" if the classes are exactly those numbers. It is
        never a position, since nothing says that a model numbered its classes as the student does.

        Example:
            >>> table = ClassTable({"bad": 0, "good": 1}, renamed={"neg": "bad"})
            >>> table.look_up(["1"]), table.look_up(["NEG", "Good", "other"])
            ({'1': 'good'}, {'NEG': 'bad', 'Good': 'good', 'other': 'other'})
        """
        digits = {label: label.removeprefix("LABEL_") for label in labels}
        if are_placeholders(labels) and set(digits.values()) == self.inherited.keys():
            return digits
        cases = merge_letter_cases([labels], self.inherited)
        found = {label: cases.get(label, label) for label in labels}
        if self.inherited.keys() >= set(found.values()):
            return found
        spellings = merge_letter_cases([labels], self.names.union(self.renamed))
        spellings |= self._read_numbers(set(labels).difference(self.renamed), may_add=False)
        found = {label: spellings.get(label, label) for label in labels}
        return {label: self.renamed.get(name, name) for label, name in found.items()}

    def look_up_cells(self, labels: Collection[str]) -> dict[str, str]:
        """Like :meth:`look_up`, for a file, which may spell a class in several ways.

        Each name is read alone, as :meth:`find` reads it. Only all numbers together show whether
        they count as the declared ones do.

        Example:
            >>> ClassTable({"bad": "bad", "good": "good"}).look_up_cells(["bad", "BAD"])
            {'bad': 'bad', 'BAD': 'bad'}
        """
        return {
            label: name
            if name in self.inherited or label.isdecimal()
            else self.look_up([label])[label]
            for label, name in self.look_up(labels).items()
        }

    def find(self, labels: AnyArray) -> Int64Array:
        """Return the index of the student's class that each label equals or names, or else -1.

        Example:
            >>> labels = np.array([2.0, b"ill", "ILL", "well"], object)
            >>> ClassTable({"2": 2, "ill": "ill"}).find(labels).tolist()
            [0, 1, 1, -1]
        """
        by_value = {label: index for index, label in enumerate(self.inherited.values())}
        by_name = {name: index for index, name in enumerate(self.inherited)}

        def find(label: object) -> int:
            if isinstance(label, Hashable) and label in by_value:
                return by_value[label]
            (name,) = self.look_up([to_label(label)]).values()
            return by_name.get(name, -1)

        return Coded.of(labels.tolist()).apply(find, np.int64)

    def is_labeled(self, labels: AnyArray, *, is_table: bool) -> BoolArray:
        """Mark the ``labels`` that are neither missing nor markers, for a table or other inputs."""
        names = Coded.of(labels.tolist()).apply(to_label)
        is_class = self.find(labels) >= 0
        others = set(names[~is_class].tolist()) - {""}
        markers = find_unlabeled(self.names | others, declared=self.names, is_table=is_table)
        return is_class | ~np.isin(names, ["", *markers])

    def _read_numbers(self, labels: Collection[str], *, may_add: bool) -> dict[str, str]:
        """Return the class of each number among ``labels``, if they count as the declared ones do.

        Only if they ``may_add`` classes can some of them be undeclared.
        """
        numbers = {label for label in labels if label.isdecimal()} - self.names
        known = self._by_digits
        counts_from_one = numbers == {str(number + 1) for number in range(len(known))}
        are_declared = numbers <= known.keys() or (may_add and not counts_from_one)
        return {n: name for n, name in known.items() if n in numbers and are_declared}


NO_CLASSES = ClassTable()


def are_placeholders(names: Iterable[str]) -> bool:
    """Return whether these are the names that Transformers gives a model without ``id2label``."""
    return all(re.fullmatch(r"LABEL_\d+", name) for name in names)
