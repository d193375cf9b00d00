"""Operations on whole Arrow arrays of large strings, which mostly spell numbers."""

import re
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array

# A comma before exactly three digits may separate thousands, so that is left to a tolerant parser.
_PLAIN_NUMBER = r"^-?[0-9]+(\.[0-9]*|,[0-9]{1,2}|,[0-9]{4,})?([eE][-+]?[0-9]{1,3})?$"
_NUM_PROBES = 20  # cells that are cast before a whole column is, since a failing cast is slow


def cast_numbers(strings: Any) -> Float64Array | None:
    """Convert strings, with NaN for empty ones, or return None if any other is not a number."""
    is_present = pc.binary_length(strings).to_numpy() > 0
    present = strings if is_present.all() else strings.filter(is_present)
    with suppress(ValueError):
        present[:_NUM_PROBES].cast(pa.float64())
        return _scatter(present, is_present)
    return None


def match_numbers(strings: Any, decimal: str, group: str) -> Float64Array:
    """Convert the strings that are clearly numbers. No cell affects how another one is read.

    Args:
        strings: A chunked array.
        decimal: The decimal separator. A point without a ``group`` also allows clear commas.
        group: The thousands separator, or "".

    Returns:
        The numbers, with NaN for all other cells, shape (num_rows,).
    """
    pattern = _PLAIN_NUMBER
    if group or decimal != ".":
        grouped = rf"[1-9][0-9]{{0,2}}({re.escape(group)}[0-9]{{3}})+"
        pattern = rf"^-?([0-9]+|{grouped})([{decimal}][0-9]+)?$"
    is_number = pc.match_substring_regex(strings, pattern).fill_null(False)
    numbers = strings.filter(is_number).combine_chunks()
    if group:
        numbers = pc.replace_substring(numbers, group, "")
    with_points = _replace_bytes(numbers, _bytes(numbers) == ord(","), ".")
    return _scatter(with_points, is_number.to_numpy())


def _scatter(strings: Any, is_number: BoolArray) -> Float64Array:
    numbers = np.full(len(is_number), np.nan)
    numbers[is_number] = strings.cast(pa.float64()).to_numpy()
    return numbers


def has_substring(strings: Any, text: str) -> bool:
    """Return whether any cell contains ``text``. Searching the raw bytes usually rules that out."""
    buffers = (chunk.buffers()[-1] or b"" for chunk in strings.chunks)
    is_possible = any(text.encode() in bytes(buffer) for buffer in buffers)
    return is_possible and bool(pc.any(pc.match_substring(strings, text)).as_py())


def strip(strings: Any) -> Any:
    """Remove the whitespace around each cell, as ``str.strip`` does."""
    return pc.utf8_trim_whitespace(strings)


def strip_zero_decimals(strings: Any) -> Any:
    """Spell cells such as "12.0" as integers, unless they have leading zeros."""
    if not pc.any(pc.ends_with(pc.ascii_rtrim(strings, "0"), ".")).as_py():
        return strings  # A regular expression takes much longer to find that out.
    return pc.replace_substring_regex(strings, r"^(-?(?:0|[1-9][0-9]*))\.0+$", r"\1")


def mask_digits(strings: Any) -> Any:
    """Replace each digit with 1, except for a 0 that starts a run of digits.

    Example:
        >>> mask_digits(pa.chunked_array([["$2,500", "007"]], pa.large_string())).to_pylist()
        ['$1,111', '011']
    """
    array = strings.combine_chunks()
    chars = _bytes(array)
    is_digit = (chars >= ord("0")) & (chars <= ord("9"))
    follows_digit = np.concatenate([[False], is_digit])
    starts = np.frombuffer(array.buffers()[1], np.int64, array.offset + len(array))
    follows_digit[starts] = False
    return _replace_bytes(array, is_digit & (follows_digit[:-1] | (chars != ord("0"))), "1")


def _bytes(array: Any) -> AnyArray:
    """Return the UTF-8 bytes of all cells, which Arrow stores without gaps, shape (num_bytes,)."""
    return np.frombuffer(array.buffers()[-1] or b"", np.uint8)


def _replace_bytes(array: Any, is_replaced: BoolArray, char: str) -> Any:
    """Replace ASCII characters in one pass, which is much faster than Arrow's search per cell."""
    chars = _bytes(array).copy()
    chars[is_replaced] = ord(char)
    buffers = [*array.buffers()[:2], pa.py_buffer(chars)]
    replaced = pa.Array.from_buffers(array.type, len(array), buffers, offset=array.offset)
    return pa.chunked_array([replaced])
