"""Refusal of a column whose numbers have different units. Only the user can convert them."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from fedkd.columns.cells import Cells, to_cells
from fedkd.columns.names import matches
from fedkd.columns.people import MIN_COUNT
from fedkd.data.schema.cells import is_missing_word, parse_number, strip_limit, unit_key
from fedkd.data.schema.draft import infer_type
from fedkd.data.schema.model import MAX_INTEGER_CODES
from fedkd.errors import DataError
from fedkd.text import MISSING_SPELLINGS

_AMOUNT_UNIT = (
    r"[kmunpf]?(g|mol|eq|i?u|kat)|[dcmuf]?l|[kcmu]?m[23²³]?|k?pa|mmhg|cmh2o|k?(cal|j)|lbs?|oz|in|ft"
    r"|[x×]?10[\^*e]?[\d³⁶⁹]+|cells|copies|k|pounds|inch(es)?|feet|kilograms|(centi)?met(er|re)s"
    r"|ms|s|sec|min|hrs?|h|d|(second|minute|hour|day|week|month|year)s?"
)
# These match the result of `unit_key`.
_RATIO = re.compile(rf"({_AMOUNT_UNIT})?(/({_AMOUNT_UNIT}))+")
_UNIT = re.compile(
    rf"{_AMOUNT_UNIT}|{_RATIO.pattern}|%|[°º]?[cf]|celsius|fahrenheit|[$€£¥₹]|usd|eur|gbp|mph"
)
_MEASUREMENT = re.compile(r"([$€£¥₹]?)\s*[-+]?\d[\d.,']*\s*([^\d.,].{0,20})?")
_UNIT_NAME = re.compile(
    r"(.*?)[\W_]*(?:\(?units?\)?|uom|(?<=[\W_])u|(?<=res)u)(?:[\W_]+(?:name|code|source_value))?",
    re.IGNORECASE,
)
_NUM_PROBES = 500  # rows per table
_MAX_UNITS = 10
_MIN_AMOUNT_FRACTION = 0.9


def refuse_mixed_units(tables: Sequence[Mapping[str, Any]], inputs: Collection[str]) -> None:
    """Raise :class:`DataError` if an input has several units, in its cells or in another column.

    Args:
        tables: The unparsed columns of each site, with those that are not inputs.
        inputs: The names of the columns to protect.
    """
    names = list(dict.fromkeys(name for table in tables for name in table))
    errors = []
    for index, name in enumerate(names):
        parts = [table[name] for table in tables if name in table]
        named = _UNIT_NAME.fullmatch(name)
        if not (named or any(map(_may_have_strings, parts))):
            continue
        counts = _count_texts(parts, with_numbers=bool(named))
        if name in inputs and len(units := _units_of(name, parts, counts)) > 1:
            column = f"df[{name!r}]"
            numbers = f"{column}.str.extract(r'([\\d.]+)')[0].astype(float)"
            conversion = (
                f"{numbers} * np.where({column}.str.contains({units[1]!r}, regex=False), FACTOR, 1)"
            )
            errors.append(_error(name, units, "its cells", f"`{column} = {conversion}`"))
        units = _distinct_units(counts)
        if not 1 < len(units) <= _MAX_UNITS:
            continue
        measured = _measured_column(names, index, named[1] if named else None, units)
        if measured in inputs and _is_quantity(str(measured), tables):
            is_other = f"df.pop({name!r}).astype(str) == {units[1]!r}"
            line = f"`df[{measured!r}] *= np.where({is_other}, FACTOR, 1)`"
            errors.append(_error(str(measured), units, f"the column {name!r}", line))
    if errors:
        raise DataError.from_errors(errors)


def _measured_column(
    names: Sequence[str], index: int, stem: str | None, units: Sequence[str]
) -> str | None:
    """Return the column whose units the one at ``index`` states, if it does state units.

    Args:
        names: All columns.
        index: The position of the candidate.
        stem: What its name has before a word such as "unit", or None without such a word.
        units: Its distinct values.
    """
    keys = list(map(unit_key, units))
    are_units = all(map(_UNIT.fullmatch, keys))
    are_coded = all(map(str.isdecimal, keys)) and matches(names[index], ".* (unit|uom)")
    if stem and (are_units or are_coded):
        for name in (*names[:index][::-1], *names[index + 1 :]):
            is_prefix = are_units and name.lower().startswith(stem.lower())
            if is_prefix or name.lower() == stem.lower():
                return name
    is_clear = all(map(_RATIO.fullmatch, keys)) or (
        stem is not None and are_units and max(map(len, keys)) > 1
    )
    return names[index - 1] if index and is_clear else None


def _units_of(name: str, parts: Sequence[Any], counts: Counter[str]) -> list[str]:
    """Return a column's units. Bare numbers count as one, unless they are read with the others'."""
    units = _units_in_cells(counts)
    if len(units) != 1:
        return units
    texts = _count_texts(parts)
    has_bare = sum(parse_number(text) is not None for text in texts) > MAX_INTEGER_CODES
    is_unread = has_bare and infer_type(name, list(texts.elements())).kind != "number"
    return ["no unit", *units] if is_unread else units


def _units_in_cells(counts: Counter[str]) -> list[str]:
    """Return the frequent units of a column of measurements. A few doses are categories."""
    if len(counts) <= 2 * MAX_INTEGER_CODES:
        return []
    units: Counter[str] = Counter()
    num_amounts = 0
    for text, count in counts.items():
        if match := _MEASUREMENT.fullmatch(strip_limit(text)):
            unit = match[1] or match[2] or ""
            num_amounts += count * bool(not unit or _UNIT.fullmatch(unit_key(unit)))
            units[unit] += count
    del units[""]
    found = _distinct_units(units) if num_amounts >= _MIN_AMOUNT_FRACTION * counts.total() else []
    return found if any(len(unit) > 1 or not unit.isalpha() for unit in found) else []


def _distinct_units(counts: Counter[str]) -> list[str]:
    """Return a spelling of each unit that is no stray value, the most frequent first."""
    spellings: dict[str, str] = {}
    for text, count in counts.most_common():
        if count >= MIN_COUNT:
            spellings.setdefault(unit_key(text).removesuffix(".0").removesuffix("s") or "s", text)
    return list(spellings.values())


def _is_quantity(name: str, tables: Iterable[Mapping[str, Any]]) -> bool:
    counts = _count_texts([table[name] for table in tables if name in table])
    return len(counts) > MAX_INTEGER_CODES and infer_type(name, list(counts)).kind == "number"


def _may_have_strings(cells: Any) -> bool:
    if isinstance(cells, np.ndarray):
        return cells.dtype.kind not in "biuf"
    return not isinstance(cells, Cells) or cells.may_have_strings


def _count_texts(parts: Sequence[Any], *, with_numbers: bool = True) -> Counter[str]:
    """Count the values in evenly spaced rows of each table."""
    counts: Counter[str] = Counter()
    for cells in parts:
        step = 1 + len(cells) // _NUM_PROBES
        probe = to_cells(cells[::step] if step > 1 else cells)
        probe = probe if with_numbers else probe.split_numbers(shortcuts=True)[2]
        counts.update(str(cell).strip() for cell in probe)
    blanks = {text for text in counts if text in MISSING_SPELLINGS or is_missing_word(text)}
    return Counter({text: count for text, count in counts.items() if text not in blanks})


def _error(name: str, units: Sequence[str], source: str, line: str) -> DataError:
    listed = " and ".join(map(repr, units[:_MAX_UNITS]))
    return DataError(
        f"The numbers in the column $value have different units, according to {source}: {listed}.",
        value=name,
        code="mixed_units",
        hint=f"Convert them to one unit, as with {line}, where FACTOR converts {units[1]} to "
        f"{units[0]}.",
    )
