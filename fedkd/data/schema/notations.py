"""Each file's own separators in numbers, where sites differ, as in "3.442,23" and "3442.23".

A schema has one notation per column. A file that clearly has another is respelled before it is
read. That depends on all of the file's cells, so it must not happen under DP.
"""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from fedkd.columns.cells import ArrowCells, Cells, Coded, to_cells
from fedkd.columns.people import MIN_COUNT
from fedkd.data.schema.cells import SEPARATORS, parse_digits, split_amount, strip_limit
from fedkd.data.schema.model import DataSchema
from fedkd.data.schema.readings import are_categories, probe

Columns = Mapping[str, Any]
Notation = tuple[str, str]  # the marks before decimals and between thousands
_DIGITS = re.compile(r"\d(?:[\d.,'\s]*\d)?")
_MAX_STRAY_FRACTION = 0.05  # of a column's cells with digits


@dataclass(frozen=True)
class _Evidence:
    """How many of a column's cells each notation reads. Fewer than ``MIN_COUNT`` may be typos."""

    counts: Mapping[Notation, int]

    @property
    def best(self) -> list[Notation]:
        """The notations that read the most."""
        most = max(self.counts.values())
        return [notation for notation, count in self.counts.items() if count == most]

    def rules_out(self, notation: Notation) -> bool:
        """Return whether another notation clearly reads more. An unusual one is the user's."""
        return max(self.counts.values()) - self.counts.get(notation, math.inf) >= MIN_COUNT

    @property
    def is_clear(self) -> bool:
        """Whether only one decimal mark remains."""
        return len({notation[0] for notation in self.counts if not self.rules_out(notation)}) == 1


# The draft, the notices and the reader all ask about the same immutable columns.
_evidence: WeakKeyDictionary[Cells, _Evidence | None] = WeakKeyDictionary()


def unify_notations(tables: Sequence[Columns]) -> list[Columns]:
    """Respell the columns for which the files have different notations, as plain numbers.

    Example:
        >>> north = {"pay": ["3.442,5"] * 5 + ["1.250"]}
        >>> [table["pay"][-1] for table in unify_notations([north, {"pay": ["80.5"] * 5}])]
        ['1250', '80.5']
    """
    if len(tables) < 2 or not any(_contains(c, ",'") for t in tables for c in t.values()):
        return list(tables)
    found = [_settle(_find_evidence(table)) for table in tables]
    unified = [dict(table) for table in tables]
    for name in set[str]().union(*found):
        decimals, groups = zip(*(own[name] for own in found if name in own), strict=True)
        if len(set(decimals)) > 1 or len(set(groups) - {""}) > 1:
            for table, own in zip(unified, found, strict=True):
                if name in own:
                    table[name] = _respell(table[name], own[name], ".")
    return list(unified)


def respell_numbers(schema: DataSchema, table: Columns) -> dict[str, Cells]:
    """Return a file's columns that have another notation than the schema, in the schema's.

    Numbers such as "1.250" follow the file's other respelled columns, unless the user has declared
    their notation.
    """
    columns = {c.name: c for c in schema.fields if c.kind == "number" and c.name in table}
    foreign = (
        _contains(table[name], "." if column.decimal_char == "," else ",'")
        for name, column in columns.items()
    )
    if not any(foreign):
        return {}
    evidence = {}
    for name, own in _find_evidence({name: table[name] for name in columns}).items():
        is_foreign = own.rules_out((columns[name].decimal_char, columns[name].group_char))
        if is_foreign or not (own.is_clear or schema.origin == "declared"):
            evidence[name] = own
    return {
        name: _respell(table[name], notation, columns[name].decimal_char)
        for name, notation in _settle(evidence).items()
    }


def _contains(cells: Any, marks: str) -> bool:
    if isinstance(cells, np.ndarray) and cells.dtype.kind in "biuf":
        return False
    return any(map(to_cells(cells).has_substring, marks))


def _find_evidence(table: Columns) -> dict[str, _Evidence]:
    """Return the evidence of each column of numbers."""
    return {name: own for name, cells in table.items() if (own := _recall_evidence(cells))}


def _recall_evidence(cells: Any) -> _Evidence | None:
    if not isinstance(cells, Cells):
        return _try_notations(cells)
    if cells not in _evidence:
        _evidence[cells] = _try_notations(cells)
    return _evidence[cells]


def _try_notations(cells: Any) -> _Evidence | None:
    """Try each notation on a sample of a column's strings. Return None unless they are numbers."""
    samples = probe([cells]).notations()
    counts = dict.fromkeys(SEPARATORS, 0)
    total = 0
    for cell, count in zip(samples.values, samples.counts().tolist(), strict=True):
        if not (isinstance(cell, str) and _DIGITS.search(cell)):
            continue
        total += count
        text = strip_limit(cell.strip())
        amount = None if text[0].isalpha() else split_amount(text)
        for notation in SEPARATORS:
            if amount and _has_notation(amount[0], notation):
                counts[notation] += count
    are_numbers = max(counts.values()) > (1 - _MAX_STRAY_FRACTION) * total
    return _Evidence(counts) if are_numbers and not are_categories([cells]) else None


def _has_notation(digits: str, notation: Notation) -> bool:
    """Unlike ``parse_digits``, never take a point for decimals if the notation has a comma."""
    is_stray = "." in digits and "." not in notation
    return not is_stray and parse_digits(digits, *notation) is not None


def _settle(evidence: Mapping[str, _Evidence]) -> dict[str, Notation]:
    """Choose each column's notation. An open one has the decimal mark of all clear ones, if any."""
    clear = {name: own.best[0] for name, own in evidence.items() if own.is_clear}
    marks = {decimal for decimal, _ in clear.values()}
    if len(marks) != 1:
        return clear
    fitting = {name: [n for n in own.best if n[0] in marks] for name, own in evidence.items()}
    return {name: notations[0] for name, notations in fitting.items() if notations}


def _respell(cells: Any, notation: Notation, decimal: str) -> Cells:
    """Write the numbers of a ``notation`` with this ``decimal`` mark, and none for thousands."""
    own_decimal, group = notation

    def rewrite(match: re.Match[str]) -> str:
        digits = re.sub(r"\s", " ", match[0])
        if not _has_notation(digits, notation):
            return match[0]
        return digits.replace(group, "").replace(own_decimal, decimal)

    if isinstance(cells, ArrowCells) and cells.may_have_strings:
        _, _, odd = cells.split_numbers(shortcuts=False, decimal=own_decimal, group=group)
        plain = {c: c.replace(group, "").replace(own_decimal, decimal) for c in odd.values if c}
        if all(_DIGITS.sub(rewrite, cell) == text for cell, text in plain.items()):
            return cells.replace_marks(group, "").replace_marks(own_decimal, decimal)
    coded = to_cells(cells).coded
    values = (_DIGITS.sub(rewrite, c) if type(c) is str else c for c in coded.values)
    distinct = Coded.of(list(values))
    return Coded(distinct.values, distinct.codes.take(coded.codes))
