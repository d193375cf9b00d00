"""How numbers, intervals, bytes and lists are written for people."""

from __future__ import annotations

import math
import unicodedata
from collections.abc import Iterable

from rich.cells import cell_len

from fedkd.metrics.intervals import Interval

MINUS = "\N{MINUS SIGN}"
DASH = "\N{EN DASH}"
ELLIPSIS = "\N{HORIZONTAL ELLIPSIS}"
# Line breaks, terminal commands, and marks that turn the rest of a line round.
_UNPRINTED = ("Cc", "Zl", "Zp")
_TURNING = range(0x202A, 0x202F), range(0x2066, 0x206A)


def format_number(value: float, decimals: int = 3, *, signed: bool = False) -> str:
    """Return a number with a true minus sign, never a negative zero; a dash for NaN."""
    if math.isnan(value):
        return DASH
    text = f"{value:{'+' if signed else ''},.{decimals}f}"
    if not any(digit in text for digit in "123456789i"):
        text = text.lstrip("+-")
    return text.replace("-", MINUS)


def format_interval(
    interval: Interval | None,
    decimals: int = 3,
    *,
    signed: bool = False,
    with_bootstrap: bool = False,
) -> str:
    """Return ``mean ± half width``, the mean alone for one seed, or a dash for no measurement.

    With ``with_bootstrap`` the half width for the test rows follows in parentheses, where it is known.
    """
    if interval is None:
        return DASH
    text = format_number(interval.mean, decimals, signed=signed)
    if interval.half_width is not None:
        text += f" ± {format_number(interval.half_width, decimals)}"
    if with_bootstrap and interval.bootstrap_error is not None:
        text += f" (± {format_number(interval.bootstrap_error, decimals)})"
    return text


def join_words(items: Iterable[object]) -> str:
    """Return ``a, b and c``."""
    *head, last = [str(item) for item in items] or [""]
    return f"{', '.join(head)} and {last}" if head else last


def format_bytes(count: float) -> str:
    """Return a number of bytes with a decimal unit."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 1000:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def sanitize(text: str) -> str:
    """Return a name from data as one line that does nothing to a terminal."""
    return "".join(
        ascii(sign)[1:-1]
        if unicodedata.category(sign) in _UNPRINTED or any(ord(sign) in r for r in _TURNING)
        else sign
        for sign in text
    )


def shorten(text: str, max_width: int) -> str:
    """Return a text on one line, cut in its middle where it takes more than ``max_width`` columns."""
    line = " ".join(text.split())
    if cell_len(line) <= max_width:
        return line
    head, tail = line, line
    while cell_len(head) > (max_width - 1) // 2:
        head = head[:-1]
    while cell_len(tail) > max_width - 1 - cell_len(head):
        tail = tail[1:]
    return f"{head}{ELLIPSIS}{tail}"


def pad(text: str, width: int, *, right: bool = False) -> str:
    """Return a text in as many columns of a terminal, in which some characters take up two."""
    blanks = " " * (width - cell_len(text))
    return blanks + text if right else text + blanks
