"""Application of a schema to a table: parsed columns, and findings about their cells."""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import Any, Literal

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd.columns.cells import Cells, Coded, to_cells
from fedkd.columns.dataframes import to_columns
from fedkd.columns.people import MIN_COUNT
from fedkd.columns.tagged import has_tag, is_tagged, tagged_nan
from fedkd.data.schema.categories import CategoryMatcher
from fedkd.data.schema.cells import (
    NamedNumber,
    find_date_format,
    number_name,
    parse_date,
    parse_digits,
    parse_number,
    possible_dates,
    possible_numbers,
    split_amount,
    strip_limit,
    unit_key,
)
from fedkd.data.schema.differences import is_outside_range
from fedkd.data.schema.model import MAX_CATEGORIES, Column, DataSchema
from fedkd.errors import DataError, Notice
from fedkd.text import MISSING_SPELLINGS

FindingKind = Literal[
    "absent",
    "extra",
    "missing_code",
    "other_category",
    "invalid",
    "out_of_range",
    "difference_out_of_range",
    "fractional",
    "unknown_category",
    "required",
]
MAX_EXAMPLES = 3
MAX_FRACTION = 2  # A column with larger numbers may hold percentage points.
# For each violation: what a repair does, and how to change the schema instead.
_VIOLATIONS = {
    "invalid": ("They count as missing.", "list them in the column's `specialValues`"),
    "out_of_range": ("Training clips them.", "check their unit, widen the column's range"),
    "difference_out_of_range": ("Training clips them.", "widen the range in `relativeTo`"),
    "fractional": ("Training rounds them.", "change the column's type to 'number'"),
    "unknown_category": ("Training counts them as missing.", "add them to the column's `enum`"),
    "required": ("They count as missing.", "remove the column's `required` constraint"),
}
# The warnings about readable cells that a repair changes. Test rows and predicted rows keep them.
REPAIR_CODES = (
    "schema_out_of_range",
    "schema_difference_out_of_range",
    "schema_fractional",
    "schema_unknown_category",
)
MAX_REPEATED_WARNINGS = 3
_UNQUOTED = {
    "other_category": "frequent categories",
    "invalid": "the column's type",
    "difference_out_of_range": "its reference is outside the range",
}
_CATEGORY_LIMIT = (
    f"A draft lists at most {MAX_CATEGORIES:,} categories, each in at least {MIN_COUNT} rows, or "
    "`privacy.min_document_frequency` if that is higher. If the others matter, merge them into "
    "broader ones."
)


@dataclass(frozen=True)
class InvalidCells:
    """Cells of one column that violate the schema or are not read literally.

    Findings describe private data, so they must never leave a client.

    Attributes:
        column: The column's name.
        kind: What was found. The violations are "invalid" (not of the column's type),
            "out_of_range", "difference_out_of_range", "fractional", "unknown_category" and
            "required". Valid are an "absent" or "extra" column, a "missing_code", and an
            "other_category" beside the frequent ones.
        count: Number of affected rows.
        examples: Some of the distinct cells.
        expected: What the schema asks for, such as "0 to 120".
        first_row: Index of the first affected row, if the finding is about single cells.
    """

    column: str
    kind: FindingKind
    count: int
    examples: tuple[str, ...] = ()
    expected: str = ""
    first_row: int | None = field(default=None, compare=False, repr=False)

    @property
    def is_violation(self) -> bool:
        """Whether the schema forbids these cells."""
        return self.kind in _VIOLATIONS

    def without_values(self) -> InvalidCells:
        """Return a copy that quotes neither cells nor a schema, which may be drafted from them."""
        expected = _UNQUOTED.get(self.kind, "of the schema")
        return replace(self, examples=(), expected=expected, first_row=None)

    def describe(self, origin: str) -> str:
        """Return a sentence about this finding in the file or argument called ``origin``."""
        if self.kind == "absent":
            return f"{origin} lacks the column {self.column!r}, so it is missing in every row."
        if self.kind == "extra":
            return f"The column {self.column!r} is not an input, so it is ignored."
        problem = {
            "missing_code": "with a code that counts as missing",
            "other_category": f"outside its {self.expected}, which models cannot tell apart",
            "invalid": f"that cannot be read as {self.expected}",
            "out_of_range": f"outside the range {self.expected}",
            "difference_out_of_range": f"whose difference from {self.expected}",
            "fractional": "with decimals instead of an integer",
            "unknown_category": f"outside the categories {self.expected}",
            "required": "missing, although it is required",
        }[self.kind]
        values = f"{self.count} value{'' if self.count == 1 else 's'}"
        examples = f" ({', '.join(map(repr, self.examples))})" if self.examples else ""
        return f"The column {self.column!r} of {origin} has {values} {problem}{examples}."


def apply_schema(
    schema: DataSchema, table: Any, *, repair: bool = False
) -> tuple[dict[str, AnyArray], list[InvalidCells]]:
    """Parse a table's cells as the schema declares, without raising for any value.

    Each cell is read on its own, so neighboring tables give neighboring results, as differential
    privacy requires.

    Args:
        schema: The columns to read.
        table: A pandas or polars DataFrame, an Arrow table or a mapping from names to cells. A
            float array in a date column holds days since 1970, as in the result.
        repair: Whether to clip numbers to their range, round integers and make unknown categories
            missing. Cells that are not of their column's type become missing in any case. The
            ranges of a drafted schema exclude the most extreme people, so they are not enforced.

    Returns:
        An array of shape (num_rows,) for each column of the schema, and the findings. Numbers and
        dates (days since 1970) are float64, NaN if missing. Other cells are strings, "" if missing.
        The NaN of a special value has a tag; see :mod:`fedkd.columns.tagged`.
    """
    columns, findings = parse_columns(schema, to_columns(table), repair=repair)
    arrays = {n: c.to_array() if isinstance(c, Coded) else c for n, c in columns.items()}
    return arrays, findings


def parse_columns(
    schema: DataSchema,
    cells: Mapping[str, Any],
    *,
    repair: bool = False,
    infer_notation: bool = False,
) -> tuple[dict[str, Any], list[InvalidCells]]:
    """Like :func:`apply_schema`, but return the columns of strings as :class:`Coded`.

    With ``infer_notation``, which DP rules out, dates of the format "any" have their day or
    their month first if the other order cannot read them all.
    """
    num_rows = len(next(iter(cells.values()), ()))
    names = set(schema.names)
    findings = [InvalidCells(name, "extra", num_rows) for name in cells if name not in names]
    arrays = {}
    for column in schema.fields:
        codes = schema.missing_codes(column)
        is_absent = column.name not in cells
        values = [""] * num_rows if is_absent else cells[column.name]
        findings += [InvalidCells(column.name, "absent", num_rows)] if is_absent else []
        checked = _without_range(column) if schema.is_drafted else column
        if has_range_of_fractions(column):
            checked = checked.model_copy(update={"fraction": True})
        arrays[column.name], found = _read_column(checked, values, codes, repair=repair)
        if infer_notation and found and column.kind == "date" and column.format == "any":
            own = checked.model_copy(update={"format": find_date_format(Coded.of(values).values)})
            arrays[column.name], found = _read_column(own, values, codes, repair=repair)
        findings += found
    for difference in () if schema.is_drafted else schema.model_columns:
        findings += _check_difference(difference, arrays, repair=repair)
    return arrays, findings


def find_drift(schema: DataSchema, arrays: Mapping[str, Any]) -> list[InvalidCells]:
    """Find the parsed columns that lie mostly outside their drafted range, as later data may."""
    found = (
        finding
        for column in schema.fields
        if column.is_numeric
        for finding in _read_column(column, arrays[column.name], set(), repair=False)[1]
        if finding.kind == "out_of_range" and 2 * finding.count > len(arrays[column.name])
    )
    return [finding for finding in found if finding.count >= MIN_COUNT]


def has_range_of_fractions(column: Column) -> bool:
    """Return whether "53%" can only mean 0.53 in a column that does not say so."""
    is_bare = column.type == "number" and column.bare_number and not column.unit
    return is_bare and max(map(abs, column.bounds)) <= MAX_FRACTION


def _without_range(column: Column) -> Column:
    constraints = column.constraints.model_copy(update={"minimum": None, "maximum": None})
    return column.model_copy(update={"constraints": constraints})


def _check_difference(
    difference: Column, arrays: dict[str, AnyArray], *, repair: bool
) -> list[InvalidCells]:
    """Find a relative column's differences outside their range. A repair changes ``arrays``."""
    if difference.relative_to is None:
        return []
    values = arrays[difference.name]
    reference = arrays[difference.relative_to.field]
    is_outside = is_outside_range(difference.bounds, values, reference)
    if not is_outside.any():
        return []
    gaps = values[is_outside] - reference[is_outside]
    if repair:
        values[is_outside] = reference[is_outside] + gaps.clip(*difference.bounds)
    examples = tuple(dict.fromkeys(f"{gap:g}" for gap in gaps.tolist()))[:MAX_EXAMPLES]
    valid = _expected(difference, "out_of_range")
    expected = f"{difference.relative_to.field!r} is outside the range {valid}"
    return [InvalidCells(difference.name, "difference_out_of_range", len(gaps), examples, expected)]


def report_findings(
    findings: Iterable[InvalidCells],
    origin: str,
    *,
    repaired: bool,
    row_numbers: Sequence[int] = (),
    keeps_values: bool = False,
) -> list[Notice]:
    """Turn the findings of :func:`apply_schema` into warnings with the code ``schema_<kind>``.

    Args:
        findings: The findings of one table.
        origin: Name of its file or argument.
        repaired: Whether violations were repaired, and are therefore only warnings.
        row_numbers: Each row's number in the file, to locate unreadable or refused cells.
        keeps_values: Whether cells outside the schema's ranges and categories are valid as they
            are, because no model is trained on them.

    Raises:
        DataError: If there are violations that were not repaired. It lists all of them.
    """
    notices = []
    errors = []
    for finding in findings:
        text = finding.describe(origin)
        code = f"schema_{finding.kind}"
        outcome, remedy = _VIOLATIONS.get(finding.kind, ("", ""))
        if finding.kind == "other_category":
            if finding.count < MIN_COUNT:  # Even merged, they would be too few to learn from.
                continue
            outcome = _CATEGORY_LIMIT
        is_refused = finding.is_violation and not repaired
        if keeps_values and code in REPAIR_CODES:
            outcome = "They are scored as they are, as in `predict`."
            is_refused = False
        needs_correction = is_refused or finding.kind == "invalid"
        if needs_correction and row_numbers and finding.first_row is not None:
            text += f" The first is in row {row_numbers[finding.first_row]}."
        if is_refused:
            hint = f"Correct them, {remedy} in the schema, or set `data.on_bad_cells = 'repair'`."
            error = DataError(text, key="data.schema", value=finding.column, code=code, hint=hint)
            errors.append(error)
        details = {"column": finding.column, "count": finding.count, "file": origin}
        shareable = f"{finding.without_values().describe('a file')} {outcome}".strip()
        shareable = shareable[0].upper() + shareable[1:]
        notices.append(Notice(f"{text} {outcome}".strip(), code, shareable=shareable, **details))
    if errors:
        raise DataError.from_errors(errors)
    return notices


def summarize_repeats(notices: Iterable[Notice]) -> list[Notice]:
    """Replace many warnings about columns that have the same code with a single one.

    Drift affects every column at every site, and so many warnings would displace all others.

    Args:
        notices: Results of :func:`report_findings`, for any number of tables.

    Returns:
        The warnings in their order. A summary is the first warning of its code, which also names
        all ``columns`` in its text and details, and has their total ``count``.
    """
    notices = list(notices)
    by_code = defaultdict(list)
    for notice in notices:
        by_code[notice.code].append(notice)
    summaries = []
    for notice in notices:
        repeats = by_code[notice.code]
        if len(repeats) <= MAX_REPEATED_WARNINGS:
            summaries.append(notice)
        elif notice is repeats[0]:
            columns = list(dict.fromkeys(other.details["column"] for other in repeats))
            names = ", ".join(map(repr, columns[:10])) + (", …" if columns[10:] else "")
            suffix = f" This is the first of {len(repeats):,} such warnings, about {names}."
            count = sum(other.details["count"] for other in repeats)
            details = notice.details | {"columns": columns, "count": count}
            shareable = notice.shareable + suffix
            summaries.append(Notice(notice + suffix, notice.code, shareable=shareable, **details))
    return summaries


def possible_readings(column: Column, cell: object) -> set[float]:
    """Return what a cell of a numeric or date column can mean. It is valid if that is one thing.

    The column's own notation decides where it applies. A limit is read as its number.

    Example:
        >>> dose = Column(name="dose", type="number")
        >>> [sorted(possible_readings(dose, cell)) for cell in ("<3", "1,250.5", "1,250", "many")]
        [[3.0], [1250.5], [1.25, 1250.0], []]
    """
    number = read_number(column, cell)
    if number is not None:
        return {number}
    text = str(cell).strip()
    if column.kind == "date":
        return possible_dates(text, column.format)
    if column.type == "boolean":
        spellings = enumerate((column.false_values, column.true_values))
        return {float(bit) for bit, own in spellings if text.lower() in map(str.lower, own)}
    text = strip_limit(text)
    if (number := _read_notation(column, text)) is not None:
        return {number}
    numbers = possible_numbers(_strip_unit(column, text) or "")
    if len(numbers) > 1 and column.is_whole and column.decimal_char not in text:
        return {max(numbers, key=abs)}  # An integer has no decimals.
    return numbers


def special_numbers(column: Column) -> dict[str, float]:
    """Return those of a column's special values that are numbers, by their spelling."""
    numbers = {value: read_number(column, value) for value in column.special_values}
    return {value: n for value, n in numbers.items() if n is not None and math.isfinite(n)}


def stand_ins(column: Column) -> dict[str, float]:
    """Return a number for each special value, for those who can only pass numbers, as to ONNX.

    Example:
        >>> stand_ins(Column(name="dose", type="number", special_values=("Refused", "99")))
        {'Refused': -1e+30, '99': 99.0}
    """
    words = {value: float(f"-{index}e30") for index, value in enumerate(column.special_values, 1)}
    return words | special_numbers(column)


def read_number(column: Column, cell: object) -> float | None:
    """Read a cell in its column's own notation. Return NaN if missing, and None if invalid."""
    if isinstance(cell, NamedNumber) and column.kind == "number" and column.type != "boolean":
        return cell.number
    text = str(cell).strip()
    plain = parse_number(text)
    if plain is not None and math.isnan(plain):
        return plain
    if column.kind == "date":
        return parse_date(text.removesuffix(".0") if plain else cell, column.format)
    if column.type == "boolean":
        spellings = dict.fromkeys(column.true_values, 1.0) | dict.fromkeys(column.false_values, 0.0)
        return spellings.get(text, plain if plain in (0, 1) else None)
    return _read_notation(column, text) if isinstance(cell, str) else plain


def _read_notation(column: Column, text: str) -> float | None:
    """Read a number with the column's unit and separators."""
    if column.fraction and (amount := split_amount(text)) and amount[1] == "%":
        points = _read_notation(column, amount[0])
        return points and float(Decimal(repr(points)) / 100)  # the float that "0.53" gives
    digits = _strip_unit(column, text)
    if digits is None:
        return None
    if column.group_char or column.decimal_char != ".":
        return parse_digits(digits, column.decimal_char, column.group_char)
    return parse_number(digits)


def _strip_unit(column: Column, text: str) -> str | None:
    """Return an amount's digits, or None if it has another unit than its column."""
    amount = None if column.bare_number else split_amount(text)
    digits, unit = amount or (text, "")
    return None if unit and column.unit and unit_key(unit) != unit_key(column.unit) else digits


def _read_column(
    column: Column, cells: Any, codes: set[str], *, repair: bool
) -> tuple[Any, list[InvalidCells]]:
    """Parse one column, and collect the rows of each kind of finding."""
    cells = cells if isinstance(cells, np.ndarray) else to_cells(cells)
    read = _read_numbers if column.is_numeric else _read_strings
    values: Any
    values, masks = read(column, cells, codes, repair=repair)
    if column.constraints.required:
        is_missing = np.isnan(values) if column.is_numeric else values.apply("".__eq__, bool)
        masks["required"] = is_missing & ~masks.get("invalid", masks.get("unknown_category", False))
    findings = []
    for kind, mask in masks.items():
        (rows,) = mask.nonzero()
        if column.is_numeric and not len(rows):
            continue
        # Categories always get here, or one cell could cause a pass over all levels.
        expected = _expected(column, kind)
        if len(rows):
            examples = dict.fromkeys(str(cells[row])[:40] for row in rows[:100].tolist())
            shown = () if kind == "required" else tuple(examples)[:MAX_EXAMPLES]
            findings.append(
                InvalidCells(column.name, kind, len(rows), shown, expected, int(rows[0]))
            )
    return values, findings


def _read_numbers(
    column: Column, cells: Any, codes: set[str], *, repair: bool
) -> tuple[AnyArray, dict[FindingKind, AnyArray]]:
    kinds = "f" if column.kind == "date" else "biuf"
    if isinstance(cells, np.ndarray) and cells.dtype.kind in kinds:
        values = cells.astype(np.float64)
        is_code = np.zeros(len(values), bool)
    else:
        values, is_code = _parse_numbers(column, to_cells(cells), codes)
    for value, special in stand_ins(column).items():
        values[values == special] = tagged_nan(value)
    for number in {read_number(column, code) for code in codes} - {None}:
        is_code |= values == number
    if column.special_values:
        is_code &= ~is_tagged(values)
    is_invalid = np.isinf(values) & ~is_code
    values[is_code | is_invalid] = np.nan
    low, high = column.bounds
    is_outside = (values < low) | (values > high)
    is_fractional = (values > np.floor(values)) & (column.type in ("integer", "year"))
    if repair:
        repaired = np.where(is_fractional, values.round(), values).clip(low, high)
        values = np.where(np.isnan(values), values, repaired)  # keeps the tags
    return values, {
        "missing_code": is_code,
        "invalid": is_invalid,
        "out_of_range": is_outside,
        "fractional": is_fractional & ~is_outside,
    }


def is_plain_number(column: Column) -> bool:
    """Return whether a column holds numbers without units or special separators."""
    has_notation = not column.bare_number or column.group_char or column.decimal_char != "."
    return column.kind == "number" and not (
        has_notation or column.fraction or column.type == "boolean"
    )


def _parse_numbers(column: Column, cells: Cells, codes: set[str]) -> tuple[AnyArray, AnyArray]:
    """Return the numbers, with infinity if invalid, and which cells are textual ``codes``."""

    tags = {value.lower(): tagged_nan(value) for value in column.special_values}
    lowercase_codes = {code.lower() for code in codes}

    def read(cell: object) -> float:
        if tags and (text := str(cell).strip().lower()) in tags:
            return tags[text]
        readings = possible_readings(column, cell)
        return readings.pop() if len(readings) == 1 else math.inf

    is_bare = column.kind == "number" and column.bare_number and column.type != "boolean"
    values, rows, others = (cells if is_bare else cells.coded).split_numbers(
        shortcuts=False, decimal=column.decimal_char, group=column.group_char
    )
    values[rows] = others.apply(read, np.float64)
    is_code = np.zeros(len(values), bool)
    is_code[rows] = others.apply(lambda cell: str(cell).strip().lower() in lowercase_codes, bool)
    return values, is_code


def _read_strings(
    column: Column, cells: Any, codes: set[str], *, repair: bool
) -> tuple[Coded, dict[FindingKind, AnyArray]]:
    levels = set(column.levels or ())
    known = column.levels
    if known is None and column.type == "string" and column.categories_ordered is False:
        known = tuple(text for text in MISSING_SPELLINGS if text not in codes)
    matcher = CategoryMatcher(known or (), codes)

    def read(cell: object) -> str | None:
        name = matcher.match(cell)
        if not name or name in levels or column.type == "string":
            return name
        if name.removeprefix("-").isdecimal():  # A float would round a long ID.
            return name
        number = parse_number(name)  # A numeric type allows any notation, such as "3.0e+00".
        return name if number is None else matcher.match(number)

    is_parsed = isinstance(cells, np.ndarray) and cells.dtype == np.float64
    coded = Coded.of(spell_tags(cells, levels) if is_parsed else cells)
    names = list(map(read, coded.values))
    masks: dict[FindingKind, AnyArray] = {
        "missing_code": np.array([name is None for name in names], bool).take(coded.codes)
    }
    if column.levels is not None and column.kind == "category":
        is_unknown = np.array([bool(name) and name not in levels for name in names], bool)
        kind: FindingKind = "unknown_category" if column.is_closed else "other_category"
        masks[kind] = is_unknown.take(coded.codes)
        if repair and column.is_closed:
            names = [name if name in levels else "" for name in names]
    return coded.rename(name or "" for name in names), masks


def spell_tags(numbers: AnyArray, spellings: Iterable[str]) -> AnyArray:
    """Turn special values back into their ``spellings``, for a column that becomes categorical."""
    if not is_tagged(numbers).any():
        return numbers
    cells = numbers.astype(object)
    for spelling in spellings:
        cells[has_tag(numbers, spelling)] = spelling
    return cells


def _expected(column: Column, kind: FindingKind) -> str:
    if kind == "unknown_category":
        levels = column.levels or ()
        return ", ".join(map(repr, levels[:10])) + (", …" if levels[10:] else "")
    if kind == "other_category":
        return f"{len(column.levels or ()):,} frequent categories"
    if kind == "out_of_range":
        declared = column.constraints.minimum, column.constraints.maximum
        pairs = zip(declared, column.bounds, strict=True)
        return " to ".join(number_name(value) if b is None else str(b) for b, value in pairs)
    if column.kind == "date" and column.format == "any":
        return "a date with a clear order of day and month"
    if column.kind == "date":
        return f"a date like {'%Y-%m-%d' if column.format == 'default' else column.format}"
    unit = f" in {column.unit}" if column.unit else ""
    return "true or false" if column.type == "boolean" else f"a number{unit}"
