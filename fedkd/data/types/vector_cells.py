"""Recognize a column with a vector in each cell, so that no model reads its numbers as words."""

import re
from collections.abc import Iterable, Mapping
from itertools import islice

from fedkd.data.types.base import Inputs, vectors_error
from fedkd.data.types.table import TableRows

_NUM_CHECKED = 50
_NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?|nan|none|-?inf|\.\.\.")
_TOKEN = re.compile(r"[^][(){},;\s]+")
_MIN_BARE_NUMBERS = 4  # Without brackets, fewer could be a date or an amount.


def are_vectors(cells: Iterable[object]) -> bool:
    """Return whether the cells are lists or arrays of numbers, also as a CSV file spells them.

    Lists of integers with varying lengths are sets of codes, and pairs that recur are intervals.
    Both are properly read as words or categories.

    Example:
        >>> are_vectors([[0.5, 1], "[2e-3 4.]"]), are_vectors(["[0, 9]"] * 5), are_vectors(["a 1"])
        (True, False, False)
    """
    vectors = []
    for cell in islice(cells, _NUM_CHECKED):
        text = str(cell).strip().lower()
        if text in ("", "nan", "none", "[]"):
            continue
        tokens = tuple(_TOKEN.findall(text))
        is_bare_vector = len(tokens) >= _MIN_BARE_NUMBERS and text.count(".") > 1
        if not ((text[0] in "[({" or is_bare_vector) and all(map(_NUMBER.fullmatch, tokens))):
            return False
        vectors.append(tokens)
    lengths = set(map(len, vectors))
    if len(lengths) != 1:
        return any("." in token for tokens in vectors for token in tokens)
    return lengths.pop() > 2 or 2 * len(set(vectors)) > len(vectors)


def refuse_vector_columns(columns: Mapping[str, Iterable[object]]) -> None:
    """Raise :class:`DataError`, with the line that expands it, for a column of vectors."""
    for name, cells in columns.items():
        if are_vectors(cells):
            raise vectors_error(name)


def refuse_vector_cells(inputs: Inputs, text_column: str) -> None:
    """Apply :func:`refuse_vector_columns` to a table's strings, or to the texts of a column."""
    if isinstance(inputs, TableRows):
        strings = (cells[:_NUM_CHECKED] for cells in inputs.strings)
        refuse_vector_columns(dict(zip(inputs.categorical, strings, strict=True)))
    elif inputs.name == "text":
        refuse_vector_columns({text_column: inputs[:_NUM_CHECKED]})
