"""Format numbers, confidence intervals, byte counts and names for display."""

import math
from collections.abc import Iterable, Mapping, Sequence

from rich import filesize
from rich.cells import cell_len

from fedkd.data.server_config import GENERATOR_BASELINE, SERVER_MODEL
from fedkd.metrics.intervals import ROUNDING_TOLERANCE, Interval

MINUS = "\N{MINUS SIGN}"
DASH = "\N{EN DASH}"
ELLIPSIS = "\N{HORIZONTAL ELLIPSIS}"
NOT_ESTIMABLE = "not estimable"
ONLY_STUDENT = "federated student"  # in place of the method's name, if a run compares no methods
_NO_VALUE = ("", DASH, "?", "∞")  # not measured, unknown, or the ε of a model without DP
_MODEL_NAMES = {
    "centralized": "pooled data",
    "centralized+site": "pooled data + site",
    "client-models": "personalized models",
    "local-only": "each site alone",
    "single-teacher": "each site alone",
    GENERATOR_BASELINE: "statistics alone",
    "statistics-alone": "statistics alone",  # a sweep's run that trains no teachers
    SERVER_MODEL: "server alone",
}


def format_number(value: float, decimals: int = 3, *, signed: bool = False) -> str:
    """Format a number with a Unicode minus sign and no negative zero. NaN becomes a dash."""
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
    """Format an interval as ``mean ± error_bar``, only the mean for one seed, or a dash if None.

    Args:
        interval: A mean over seeds with its standard deviation, or a site's bootstrap interval.
        decimals: Number of decimal places.
        signed: Whether to show the sign of a positive mean.
        with_bootstrap: Whether to append the test-set bootstrap half-width in parentheses, if it is
            available.
    """
    if interval is None:
        return DASH
    text = format_number(interval.mean, decimals, signed=signed)
    # Tied seeds do not imply certainty.
    if interval.error_bar is not None and interval.error_bar > ROUNDING_TOLERANCE:
        text += f" ± {format_number(interval.error_bar, decimals)}"
    if with_bootstrap and interval.bootstrap_error is not None:
        text += f" (± {format_number(interval.bootstrap_error, decimals)})"
    return text


def format_epsilon(epsilon: float) -> str:
    """Format a privacy cost. It is infinite without DP, and NaN if it is not known."""
    if math.isnan(epsilon):
        return "?"
    return "∞" if math.isinf(epsilon) else f"{float(f'{epsilon:.3g}'):g}"


def format_model(name: str, note: str = "") -> str:
    """Return what tables, charts and messages call a method or baseline, followed by any note.

    Result files and DataFrames keep ``name`` itself, since code looks their rows up by it.

    Example:
        >>> format_model("generator-classifier")
        'statistics alone'
        >>> format_model("centralized", "boosted trees")
        'pooled data (boosted trees)'
    """
    title = _MODEL_NAMES.get(name, name)
    return f"{title} ({note})" if note else title


def drop_empty_columns(
    header: Sequence[str], rows: Sequence[Sequence[str]]
) -> tuple[list[str], list[list[str]]]:
    """Remove the columns in which no row has a value. Every displayed table passes through this.

    The first column names the rows, and stays. So does the whole header of a table without rows.

    Example:
        >>> drop_empty_columns(["", "accuracy", "ε"], [["student", "0.9", "∞"]])
        (['', 'accuracy'], [['student', '0.9']])
    """
    kept = [
        index
        for index in range(len(header))
        if index == 0 or not rows or any(row[index] not in _NO_VALUE for row in rows)
    ]
    return [header[index] for index in kept], [[row[index] for index in kept] for row in rows]


def select_notes(notes: Mapping[str, str], shown: Iterable[str]) -> str:
    """Join the notes on those of a table's columns or rows that are ``shown``, each note once.

    Example:
        >>> select_notes({"upload": "It is in bytes.", "ε": "It is the privacy cost."}, ["upload"])
        'It is in bytes.'
    """
    return " ".join(dict.fromkeys(notes[name] for name in shown if name in notes))


def join_words(items: Iterable[object]) -> str:
    """Join items as an English list, such as ``a, b and c``."""
    *head, last = [str(item) for item in items] or [""]
    return f"{', '.join(head)} and {last}" if head else last


def format_bytes(count: float) -> str:
    """Format a byte count with a decimal unit, such as ``1.5 MB``."""
    return filesize.decimal(round(count))


def shorten(text: str, max_width: int) -> str:
    """Collapse whitespace and truncate the middle of a text to fit ``max_width`` columns."""
    line = " ".join(text.split())
    if cell_len(line) <= max_width:
        return line
    head, tail = line[: 4 * max_width], line[-4 * max_width :]  # Some characters have no width.
    while cell_len(head) > (max_width - 1) // 2:
        head = head[:-1]
    while cell_len(tail) > max_width - 1 - cell_len(head):
        tail = tail[1:]
    return f"{head}{ELLIPSIS}{tail}"


def pad(text: str, width: int, *, right: bool = False) -> str:
    """Pad a text to ``width`` terminal columns, accounting for double-width characters."""
    spaces = " " * (width - cell_len(text))
    return spaces + text if right else text + spaces
