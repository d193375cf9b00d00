"""The first reading of a column, before any schema: as numbers or as categories."""

from __future__ import annotations

import math
import re
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.columns import Cells, Renamed, to_cells
from fedkd.data.schema.cells import category_name, number_name, parse_number
from fedkd.data.schema.draft import MIN_PARSED_FRACTION, MISSING_WORDS

_DECIMAL_COMMA = re.compile(r"-?\d+,(\d\d?|\d{4,})")


def is_number_array(cells: Any) -> bool:
    """Return whether a column is a NumPy vector of numbers, which needs no parsing."""
    return isinstance(cells, np.ndarray) and cells.ndim == 1 and cells.dtype.kind in "biuf"


def parse_column(cells: Any, *, infer: bool = True) -> Float64Array | Cells:
    """Convert cells to float64, with infinity for invalid ones, or else to coded category names.

    Without ``infer``, no cell affects how another is read, so lists always become strings.

    Raises:
        TypeError: If ``infer`` is set and a cell has nested values.
    """
    if is_number_array(cells):
        return np.asarray(cells, np.float64)
    column = to_cells(cells)
    if not infer:  # A schema usually replaces these names before anything reads them.
        return Renamed(column, _category_name)
    numbers, rows, others = column.split_numbers(shortcuts=True)
    kinds = set(map(type, others.values))
    if any(issubclass(kind, list | tuple | dict | np.ndarray) for kind in kinds):
        raise TypeError("nested values")
    texts = set(map(_text, others.values))
    comma = "." if any(map(_DECIMAL_COMMA.fullmatch, texts)) else ","
    parsed = {text: parse_number(text.replace(",", comma)) for text in texts}
    valid = {text: number for text, number in parsed.items() if number is not None}
    if _are_stray(texts - valid.keys(), column):
        numbers[rows] = others.apply(lambda cell: valid.get(_text(cell), math.inf), np.float64)
        return numbers

    def name(text: str) -> str:
        number = parsed[text] if text in parsed else float(text)
        return text if number is None else number_name(number)

    return column.coded.rename(map(name, map(_text, column.coded.values)))


def _are_stray(words: set[str], column: Cells) -> bool:
    """Whether the distinct cells that are not numbers are mere mistakes in a numeric column."""
    if not words:
        return True
    num_distinct = len(set(map(_text, column.coded.values)))
    are_few = num_distinct - len(words) >= MIN_PARSED_FRACTION * num_distinct
    return are_few and not any(map(_is_notation, words))


def _is_notation(text: str) -> bool:
    """Whether text among numbers is for ``infer_schema`` to read, as "unknown" or "1,200"."""
    return text.lower() in MISSING_WORDS or parse_number(text.replace(",", "")) is not None


def _text(cell: object) -> str:
    return str(cell).strip()


def _category_name(cell: object) -> str:
    return category_name(_text(cell))
