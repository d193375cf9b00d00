"""The first reading of a column, before any schema: as numbers or as categories."""

import math
import re
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.columns.cells import Cells, Coded, Renamed, to_cells
from fedkd.columns.people import MIN_COUNT
from fedkd.data.schema.categories import category_name
from fedkd.data.schema.cells import (
    has_accounting_sign,
    is_missing_word,
    number_name,
    parse_number,
    strip_limit,
)
from fedkd.data.schema.draft import MIN_PARSED_FRACTION
from fedkd.data.schema.readings import has_codes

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
        return Renamed(column, _record_name)
    numbers, rows, others = column.split_numbers(shortcuts=True)
    kinds = set(map(type, others.values))
    if any(issubclass(kind, list | tuple | dict | np.ndarray) for kind in kinds):
        raise TypeError("nested values")
    if has_codes(column):
        return Renamed(column, category_name).coded
    texts = set(map(_text, others.values))
    notations = column.notations().values if others.has_substring(",") else ()
    comma = "." if any(_DECIMAL_COMMA.fullmatch(_text(cell)) for cell in notations) else ","
    parsed = {text: parse_number(text.replace(",", comma)) for text in texts}
    valid = {text: number for text, number in parsed.items() if number is not None}
    if _are_stray(texts - valid.keys(), column, others):
        numbers[rows] = others.apply(lambda cell: valid.get(_text(cell), math.inf), np.float64)
        return numbers
    return Renamed(column, category_name).coded


def _are_stray(words: set[str], column: Cells, others: Coded) -> bool:
    """Whether the distinct cells that are not numbers are mere mistakes in a numeric column."""
    if not words:
        return True
    num_distinct = len(column.spellings())
    are_few = num_distinct - len(words) >= MIN_PARSED_FRACTION * num_distinct
    if not are_few or any(map(_is_notation, words)):
        return False
    # A frequent word is a special value.
    return words.isdisjoint(map(_text, others.values[others.counts() >= MIN_COUNT]))


def _is_notation(text: str) -> bool:
    """Whether text among numbers is for ``infer_schema`` to read, as "unknown" or "1,200"."""
    is_number = has_accounting_sign(text) or parse_number(text.replace(",", "")) is not None
    return is_number or is_missing_word(text) or strip_limit(text) != text


def _text(cell: object) -> str:
    return str(cell).strip()


def _record_name(cell: object) -> str:
    """Normalize numbers, so that a privacy budget recognizes a record in any export of it."""
    number = parse_number(_text(cell))
    return _text(cell) if number is None else number_name(number)
