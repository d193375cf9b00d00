"""Refusal of the columns that a student would misread. No cell's reading depends on this."""

import re
from collections.abc import Iterable, Iterator, Mapping
from statistics import fmean
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.columns.cells import Cells, to_cells
from fedkd.columns.people import MIN_COUNT
from fedkd.data.schema.cells import parse_date, parse_number, swap_day_and_month
from fedkd.data.schema.model import Column, DataSchema
from fedkd.data.schema.notations import respell_numbers
from fedkd.data.schema.readings import THOUSANDS_OR_DECIMALS, decimal_marks
from fedkd.data.schema.validation import MAX_EXAMPLES, MAX_FRACTION, InvalidCells, possible_readings
from fedkd.errors import DataError

MIN_UNREADABLE = 3  # Fewer cells are mistakes, even in a batch that has no others.
MAX_AMBIGUOUS_FRACTION = 0.05  # So few may be typing errors.
_NUM_PROBES = 1000  # rows
_POINT_BEFORE_THOUSANDS = re.compile(r"-?[1-9]\d{0,2}\.\d{1,3}")  # A float drops final zeros.
_ANY_DELIMITER = re.compile(r"""[][(){}'";,|/+\n]""")
_DAY_AND_MONTH = re.compile(r"(\d\d?)[/.-](\d\d?)[/.-]\d{2,4}")
_ISO_DATE = re.compile(r"\d{4}-(\d\d)-(\d\d)")
_EARLY_IN_MONTH = 12 / 30.4  # the chance that a day could be taken for a month
_MAX_CHANCE = 0.001
_Problem = tuple[str, str]  # the cause and the remedy


class UnreadableColumnError(DataError, ValueError):
    """A column of a file or an argument would be misread."""


def refuse_misread_columns(
    schema: DataSchema,
    raw: Mapping[str, Any],
    parsed: Mapping[str, Any],
    findings: Iterable[InvalidCells],
    origin: str,
) -> None:
    """Raise :class:`UnreadableColumnError` for mostly unreadable or ambiguous columns.

    Args:
        schema: The student's columns.
        raw: The cells of each column as given.
        parsed: The same as the schema reads them.
        findings: What it found in doing so.
        origin: Name of the file or argument.
    """
    refuse_swapped_dates(schema, raw, origin)
    raw = {**raw, **respell_numbers(schema, raw)}
    unread = {f.column: f for f in findings if f.kind in ("invalid", "unknown_category")}
    errors = []
    for column in schema.fields:
        cells, values, finding = raw[column.name], parsed[column.name], unread.get(column.name)
        problems = _check_numbers if column.is_numeric else _check_categories
        problems = _check_sets if column.delimiter else problems
        for cause, remedy in problems(column, cells, values, finding):
            errors.append(
                UnreadableColumnError(
                    f"The student cannot read the column $value of {origin}: {cause}.",
                    value=column.name,
                    code="unreadable_column",
                    hint=remedy,
                )
            )
            break
    if errors:
        raise UnreadableColumnError.from_errors(errors)


def refuse_swapped_dates(schema: DataSchema, raw: Mapping[str, Any], origin: str) -> None:
    """Refuse dates of which a spreadsheet has converted some, with the day taken for the month.

    It converts "05/03/2024" in its own order, and leaves "25/03/2024" as text. So no converted day
    exceeds 12, and each text has a number that does. A few later entries may be right.

    Args:
        schema: The columns.
        raw: The cells of one file as given.
        origin: Name of the file or argument.
    """
    for name in (c.name for c in schema.fields if c.kind == "date" and c.name in raw):
        if isinstance(raw[name], np.ndarray) and raw[name].dtype != object:
            continue
        cells = [str(cell).strip() for cell in to_cells(raw[name]).coded.values]
        texts = {
            m[0]: max(map(int, m.groups())) > 12 for m in map(_DAY_AND_MONTH.match, cells) if m
        }
        if not texts:
            continue
        days = {m[0]: int(m[2]) <= 12 for m in map(_ISO_DATE.match, cells) if m and m[1] != m[2]}
        fits = all(
            1 - fmean(own.values()) <= MAX_AMBIGUOUS_FRACTION for own in (texts, days) if own
        )
        chance = _EARLY_IN_MONTH ** len(days) * (1 - _EARLY_IN_MONTH) ** len(texts)
        if days and fits and chance < _MAX_CHANCE:
            raise UnreadableColumnError(
                f"The column $value of {origin} mixes texts such as {next(iter(texts))!r} with "
                f"dates such as {next(iter(days))}, whose days never exceed 12. A spreadsheet has "
                "probably swapped the day and month of those dates.",
                value=name,
                code="swapped_dates",
                hint="Import the original file again, with this column as text.",
            )


def _check_categories(
    column: Column, cells: Any, values: Cells, finding: InvalidCells | None
) -> Iterator[_Problem]:
    """Find another coding. One unknown value throughout may be a new site, and a few are new."""
    if not finding or finding.count < MIN_COUNT or len(finding.examples) < 2:
        return
    if set(values.coded.values).isdisjoint(column.levels or ()):
        yield (
            f"it has values such as {_quote(finding.examples)}, but none of the categories "
            f"{finding.expected}",
            f"Translate them with `df[{column.name!r}].map(...)`, or empty the column.",
        )


def _check_sets(
    column: Column, cells: Any, values: Cells, finding: InvalidCells | None
) -> Iterator[_Problem]:
    """Find cells that consist of known items, but which the column's delimiters do not split."""
    known = set(column.vocabulary or ())
    texts = list(map(str, _select(values, np.arange(min(len(values), _NUM_PROBES)))))
    misread = []
    for text in texts:
        parts = set(filter(None, map(str.strip, _ANY_DELIMITER.split(text.lower()))))
        if known.isdisjoint(column.split(text)) and any(
            items and items <= known for items in (parts, set(" ".join(parts).split()))
        ):
            misread.append(text)
    if len(misread) > max(MAX_AMBIGUOUS_FRACTION * len(texts), MIN_UNREADABLE - 1):
        yield (
            f"its items are written like {_quote(misread)}",
            f"Write only {column.delimiter[0]!r} between them, without brackets or quotes.",
        )


def _check_numbers(
    column: Column, cells: Any, values: Float64Array, finding: InvalidCells | None
) -> Iterator[_Problem]:
    if column.is_whole and column.kind == "number" and not column.group_char:
        yield from _check_integers(column, cells, values)
    has_strings = not isinstance(cells, np.ndarray) and (cells := to_cells(cells)).may_have_strings
    if finding and (has_strings or column.kind == "date"):
        yield from _check_unreadable(column, to_cells(cells), values)
    if column.fraction:
        yield from _check_fractions(column, values)
    if has_strings and column.kind == "number":
        yield from _check_decimal_mark(column, cells)


def _check_fractions(column: Column, values: Float64Array) -> Iterator[_Problem]:
    """Find percentages that have lost their sign."""
    limit = MAX_FRACTION * max(1, *map(abs, column.bounds))
    if 2 * np.count_nonzero(np.abs(values) > limit) > np.count_nonzero(~np.isnan(values)):
        yield (
            f"it knows fractions there, such as 0.53 for 53%, but most values exceed {limit:g}",
            "Write them with a percent sign, or divide them by 100.",
        )


def _check_unreadable(column: Column, cells: Cells, values: Float64Array) -> Iterator[_Problem]:
    missing = cells.select(np.flatnonzero(np.isnan(values))).coded
    codes = {code.lower() for code in (*(column.missing_values or ()), *column.special_values)}
    ambiguous: dict[str, int] = {}
    unreadable: dict[str, int] = {}
    for cell, count in zip(missing.values, missing.counts().tolist(), strict=True):
        readings = possible_readings(column, cell)
        if len(readings) != 1 and (text := str(cell).strip()).lower() not in codes:
            (ambiguous if readings else unreadable)[text] = count
    num_read = int(np.count_nonzero(~np.isnan(values)))
    if column.kind == "date":
        yield from _check_day_order(column, cells, unreadable)
    if sum(ambiguous.values()) > MAX_AMBIGUOUS_FRACTION * num_read:
        meanings = (
            "have the day or the month first"
            if column.kind == "date"
            else ("have decimals or thousands")
        )
        yield f"{_quote(ambiguous)} may {meanings}", _remedy(column)
    if (count := sum(unreadable.values())) > max(num_read, MIN_UNREADABLE - 1):
        unit = f" in {column.unit}" if column.unit else ""
        expected = {"date": "dates", "number": f"numbers{unit}"}[column.kind]
        expected = "true or false" if column.type == "boolean" else expected
        yield (
            f"{count:,} of its {count + num_read:,} values, such as {_quote(unreadable)}, are not "
            f"{expected}",
            f"Convert them to {expected}. If they are missing, empty the cells.",
        )


def _check_day_order(
    column: Column, cells: Cells, unreadable: Mapping[str, int]
) -> Iterator[_Problem]:
    """Find dates with the day and month swapped, which show that the readable ones are wrong."""
    swapped = swap_day_and_month(column.format)
    order = swapped.split()[0]
    others = [text for text in unreadable if parse_date(text.split()[0], order) is not None]
    if swapped == column.format or not others:
        return
    own = [cell for cell in cells.coded.values if parse_date(cell, column.format) is not None]
    if len(others) > MAX_AMBIGUOUS_FRACTION * sum(parse_date(c, swapped) is None for c in own):
        first, trained = ("day", "month") if swapped.startswith("%d") else ("month", "day")
        yield (
            f"{_quote(others)} have the {first} first, but the training data the {trained}",
            _remedy(column, swapped),
        )


def _check_integers(column: Column, cells: Any, values: Float64Array) -> Iterator[_Problem]:
    """Find "83.733" where the student knows integers in the thousands."""
    limit = 10 * column.bounds[1] / 1000
    sizes = np.abs(values[:_NUM_PROBES])
    rows = np.flatnonzero((sizes >= 1) & (sizes < min(limit, 1000)))
    if limit < 10 or not len(rows):
        return
    # A large number without any mark shows that the points are decimal, as after an imputation.
    if any(
        parse_number(str(cell).strip()) for cell in _select(cells, np.flatnonzero(sizes >= 1000))
    ):
        return
    marked = [text for cell in _select(cells, rows) if "." in (text := str(cell).strip())]
    examples = list(filter(THOUSANDS_OR_DECIMALS.fullmatch, marked))
    if examples and all(map(_POINT_BEFORE_THOUSANDS.fullmatch, marked)):
        yield (
            f"it knows only integers there, and the point in {_quote(examples)} may separate "
            "thousands",
            "If so, load the file with `pd.read_csv(..., thousands='.', decimal=',')`. If not, "
            "round the numbers.",
        )


def _check_decimal_mark(column: Column, cells: Cells) -> Iterator[_Problem]:
    """Find cells such as "1.250", if a few others have another decimal mark than the student's."""
    other = "," if column.decimal_char == "." else "."
    if not cells.has_substring(other):
        return
    texts = [
        c.strip()
        for c in _select(cells, np.arange(min(len(cells), _NUM_PROBES)))
        if isinstance(c, str)
    ]
    if decimal_marks(texts) != {other}:
        return
    candidates = filter(THOUSANDS_OR_DECIMALS.fullmatch, texts)
    if examples := [text for text in candidates if len(possible_readings(column, text)) == 1]:
        yield (
            f"it has {other!r} before its decimals, unlike the training data, so "
            f"{_quote(examples)} would be wrong by a factor of 1,000",
            _remedy(column),
        )


def _remedy(column: Column, pattern: str = "...") -> str:
    if column.kind == "date":
        return (
            f"Convert them with `pd.to_datetime(df[{column.name!r}], format={pattern!r})`, or "
            "write them like 2024-01-31."
        )
    return (
        "Load the file with `pd.read_csv(..., thousands=..., decimal=...)`, or save it without "
        "thousands marks."
    )


def _select(cells: Any, rows: Any) -> list[Any]:
    return list(cells[rows] if isinstance(cells, np.ndarray) else to_cells(cells).select(rows))


def _quote(texts: Iterable[str]) -> str:
    examples = list(dict.fromkeys(texts))[:MAX_EXAMPLES]
    return ", ".join(repr(text[:40]) for text in examples)
