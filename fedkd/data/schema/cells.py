"""Parsers for table cells. No cell affects how another one is read."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta

import regex

from fedkd._utils.arrays import Float64Array
from fedkd.columns.cells import Cells
from fedkd.text import to_number

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_WORDS = {"true": 1.0, "false": 0.0} | dict.fromkeys(("?", ".", "n/a"), math.nan)
_AMOUNT = re.compile(r"([-+]?)\s*([^\d\s.,+-]*)\s*([-+]?)(\d(?:[\d.,'\s]*\d)?|[.,]\d+)\s*(\D*)")
_MAX_AMOUNT_LENGTH = 64
# Accountants write negative amounts in parentheses or with a final minus, and zero as a dash.
_NEGATIVE = re.compile(r"([^\d()]*)\(([^()]*\d[^()]*)\)([^\d()]*)|([^-]*\d)-(\s*[^\w\s-]?)")
_ZERO = regex.compile(r"[A-Z]{0,2}\p{Sc}\s*-|-\s*\p{Sc}")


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


def to_datetime(days: float) -> datetime:
    """Invert :func:`parse_date`, giving a time in UTC."""
    return EPOCH + timedelta(days=days)
