"""Parsers for table cells. No cell affects how they read another one."""

import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from functools import cache
from itertools import product
from typing import Self

import regex

from fedkd._utils.arrays import Float64Array
from fedkd.columns.cells import Cells
from fedkd.text import to_number

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_WORDS = {"true": 1.0, "false": 0.0} | dict.fromkeys(("?", ".", "n/a"), math.nan)
_MISSING_WORD = re.compile(
    r"[\[(]?(unknown|unk|missing|none|--?|nd|don'?t know|not (available|recorded|known|reported"
    r"|evaluated|assessed|documented|stated|specified))[\])]?",
    re.IGNORECASE,
)
_AMOUNT = re.compile(r"([-+]?)\s*([^\d\s.,+-]*)\s*([-+]?)(\d(?:[\d.,'\s]*\d)?|[.,]\d+)\s*(\D*)")
_MAX_AMOUNT_LENGTH = 64
# Accountants write negative amounts in parentheses or with a final minus, and zero as a dash.
_NEGATIVE = re.compile(r"([^\d()]*)\(([^()]*\d[^()]*)\)([^\d()]*)|([^-]*\d)-(\s*[^\w\s-]?)")
_ZERO = regex.compile(r"[A-Z]{0,2}\p{Sc}\s*-|-\s*\p{Sc}")
_LIMIT = re.compile(
    r"(?:[<>＜＞]=?|=[<>]|[≤≥⩽⩾≦≧]|(?:less|more|greater) than|under|over|below|above|at least"
    r"|at most|up to)\s*(.*\d.*)|(.*\d.*?)\s*(?:\+|(?:or|and|&) (?:older|more|over|above|higher"
    r"|greater|up|younger|less|under|below|lower|fewer))",
    re.IGNORECASE,
)
SEPARATORS = ((".", ""), (".", ","), (",", ""), (",", "."), (",", " "), (".", " "), (".", "'"))
_DAYS = ("%m/%d/%Y", "%d/%m/%Y", "%d.%m.%Y", "%d-%m-%Y", "%m-%d-%Y", "%Y/%m/%d")
_DAYS_SHORT = ("%Y-%m", "%m/%d/%y", "%d/%m/%y")  # They never have just one meaning.
_DAYS_NAMED = (
    *("%d-%b-%y", "%d %b %Y", "%d-%b-%Y", "%d%b%Y", "%b %d, %Y", "%d %B %Y", "%B %d, %Y"),
    *("%d %b %y", "%d%b%y"),
)
_TIMES = ("", " %H:%M", " %H:%M:%S", " %I:%M %p", " %I:%M:%S %p")
DATE_FORMATS = [day + time for day in (*_DAYS, *_DAYS_SHORT, *_DAYS_NAMED) for time in _TIMES]
_NUMERIC_DATE = re.compile(r"\d\d?[/-]\d\d?[/-]\d{4}")
_DAY_AND_MONTH = re.compile(r"^(%[dm])([/.-])(%[dm])")


class NamedNumber(str):
    """A value label, such as "None" for 0. Only a numeric column reads it as its number."""

    number: float

    @classmethod
    def of(cls, label: str, number: float) -> Self:
        """Join a label and the number that it stands for."""
        cell = cls(label)
        cell.number = float(number)
        return cell


def parse_number(text: str) -> float | None:
    """Read a plain number or a boolean. Return NaN if it is missing, and None for other text."""
    with suppress(ValueError):  # Python's float would read the category "18_24" as 1824.
        return None if "_" in text else to_number(text)
    return _WORDS.get(text.lower())


def parse_numbers(cells: Cells) -> Float64Array:
    """Apply :func:`parse_number` to a column, with NaN for other text, shape (num_rows,)."""
    numbers, rows, others = cells.split_numbers(shortcuts=True)
    numbers[rows] = others.apply(lambda cell: parse_number(str(cell).strip()))
    return numbers


def number_name(number: float) -> str:
    """Name a number in a categorical column, however a file spelled it."""
    return "" if math.isnan(number) else repr(number).removesuffix(".0")


def is_missing(cell: object) -> bool:
    """Return whether a cell is empty or a marker such as "NA"."""
    return math.isnan(parse_number(str(cell).strip()) or 0)


def is_missing_word(text: str) -> bool:
    """Return whether a text is a usual way to say that a value is not known.

    Example:
        >>> is_missing_word("[Not Available]"), is_missing_word("negative")
        (True, False)
    """
    return _MISSING_WORD.fullmatch(text) is not None


def split_amount(text: str) -> tuple[str, str] | None:
    """Split an amount into its signed digits and its unit, or return None if it is not one.

    Example:
        >>> split_amount("98.5 %"), split_amount("($1,200)")
        (('98.5', '%'), ('-1,200', '$'))
        >>> split_amount("$(5)"), split_amount("$ -")
        (('-5', '$'), ('0', '$'))
    """
    if len(text) > _MAX_AMOUNT_LENGTH:
        return None
    text = text.replace("\u2212", "-")
    if negative := _NEGATIVE.fullmatch(text):
        text = "-" + "".join(negative.groups(""))
    elif _ZERO.fullmatch(text):
        text = text.replace("-", "0")
    match = _AMOUNT.fullmatch(text)
    if not match:
        return None
    sign, prefix, inner_sign, digits, suffix = match.groups()
    return sign + inner_sign + digits, prefix + suffix


def unit_key(unit: str) -> str:
    """Return what the spellings of a unit have in common, such as "µmol/L" and "umol/l"."""
    return re.sub(r"[µμ]|mc(?=g)", "u", "".join(unit.lower().split()))


def strip_limit(text: str) -> str:
    """Return a result without the sign or the words that make it a limit.

    Example:
        >>> [strip_limit(text) for text in ("<3", "≥ 0,5 mg", "89 or older", "90+", "-4")]
        ['3', '0,5 mg', '89', '90', '-4']
    """
    match = _LIMIT.fullmatch(text) if len(text) <= _MAX_AMOUNT_LENGTH else None
    return match[1] or match[2] if match else text


def split_items(text: str, delimiters: str) -> list[str]:
    """Return the lowercase items of a set, between any of the characters ``delimiters``.

    Example:
        >>> split_items("I10; E11.9;", ";|")
        ['i10', 'e11.9']
    """
    return list(filter(None, map(str.strip, re.split(f"[{delimiters}]", text.lower()))))


def has_accounting_sign(cell: object) -> bool:
    """Return whether a cell is a negative number without a unit, written as "(5)" or "5-"."""
    text = str(cell).strip()
    amount = split_amount(text) if text.endswith((")", "-")) else None
    return amount is not None and not amount[1]


def parse_digits(text: str, decimal: str, group: str) -> float | None:
    """Read a number with the given separators, or return None if they are misplaced."""
    whole, _, fraction = re.sub(r"\s", " ", text).partition(decimal)
    if group and group in whole:
        separator = re.escape(group)
        # Groups of two digits occur in India, as in 12,34,567.
        if not re.fullmatch(
            rf"[-+]?[1-9]\d{{0,2}}({separator}\d{{2,3}})*{separator}\d{{3}}", whole
        ):
            return None
        whole = whole.replace(group, "")
    with suppress(ValueError):
        return None if "_" in text else float(f"{whole}.{fraction}" if fraction else whole)
    return None


def possible_numbers(text: str) -> set[float]:
    """Return what digits could mean with any of the usual separators.

    Example:
        >>> possible_numbers("5.925,78"), sorted(possible_numbers("83,733"))
        ({5925.78}, [83.733, 83733.0])
    """
    if len(text) > _MAX_AMOUNT_LENGTH:
        return set()
    text = text.replace("\u2019", "'").replace("\u2212", "-")
    numbers = (parse_digits(text, decimal, group) for decimal, group in SEPARATORS)
    return {number for number in numbers if number is not None}


def parse_date(cell: object, pattern: str = "default") -> float | None:
    """Convert a date to days since 1970 (UTC), or return None if it is not one.

    Args:
        cell: A date object, or text in ISO 8601 or in ``pattern``.
        pattern: A ``strptime`` pattern, or "default" for ISO 8601 alone.
    """
    text = str(cell).strip()
    moment = None
    if "%" in pattern and not isinstance(cell, date):
        with suppress(ValueError, re.error):
            moment = datetime.strptime(text, pattern)
    if moment is None and text[4:5] == "-":  # Python would also accept the number 20240131.
        with suppress(ValueError):
            moment = datetime.fromisoformat(text)
    if moment is None:
        return None
    return (moment.replace(tzinfo=moment.tzinfo or UTC) - EPOCH) / timedelta(days=1)


def possible_dates(text: str, pattern: str = "default") -> set[float]:
    """Return the days that a text could mean in the usual formats.

    Args:
        text: The cell.
        pattern: The column's own format. The one that swaps its day and month is never tried, since
            it would read some cells of a file correctly, and hide that the others are wrong.

    Example:
        >>> len(possible_dates("03.04.2021")), len(possible_dates("03/04/2021"))
        (1, 2)
    """
    swapped = swap_day_and_month(pattern)[:5] if _DAY_AND_MONTH.match(pattern) else None
    formats = _formats_by_shape().get(_shape(text[:_MAX_AMOUNT_LENGTH]), ())
    days = (parse_date(text, other) for other in formats if other[:5] != swapped)
    return {day for day in days if day is not None}


def find_date_format(cells: Iterable[object]) -> str:
    """Return the only format that reads all dates such as "03/04/2021", or else "default".

    The result depends on all cells, so it must not be used under DP.

    Example:
        >>> find_date_format(["03/04/2021", "25/04/2021"]), find_date_format(["03/04/2021"])
        ('%d/%m/%Y', 'default')
    """
    texts = (str(cell).strip() for cell in cells)
    dates = [text for text in texts if _NUMERIC_DATE.match(text) and possible_dates(text)]
    formats = [f for f in DATE_FORMATS if all(parse_date(text, f) is not None for text in dates)]
    return formats[0] if len(formats) == 1 else "default"


def has_ambiguous_dates(cells: Collection[object]) -> bool:
    """Return whether a file's dates leave open if their day or their month is first."""
    is_open = find_date_format(cells) == "default"
    return is_open and any(len(possible_dates(str(cell).strip())) > 1 for cell in cells)


def swap_day_and_month(pattern: str) -> str:
    """Turn "%m/%d/%Y" into "%d/%m/%Y" and back. Formats that cannot be confused are unchanged."""
    return _DAY_AND_MONTH.sub(r"\3\2\1", pattern)


@cache
def _formats_by_shape() -> dict[str, list[str]]:
    """Index the formats, so that a cell takes a few attempts."""
    formats = defaultdict(list)
    for day, time in product((*_DAYS, *_DAYS_NAMED), _TIMES):
        formats[_shape(EPOCH.strftime(day + time))].append(day + time)
    return dict(formats)


def _shape(text: str) -> str:
    return re.sub(r"\d+", "0", re.sub(r"[^\W\d]+", "a", " ".join(text.split())))


def to_datetime(days: float) -> datetime:
    """Invert :func:`parse_date`, giving a time in UTC."""
    return EPOCH + timedelta(days=days)
