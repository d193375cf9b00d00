"""Missing numbers that remember how their cell was spelled, like Stata's ``.a`` to ``.z``.

The tag is the payload of a NaN. Code that ignores tags thus sees an ordinary missing value, and
copying an array keeps them. Arithmetic and conversion to float32 may not.
"""

import zlib

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array

_TAGGED_NAN = 0x7FF8_FEDD  # the upper half of the bits


def tagged_nan(spelling: str) -> float:
    """Return the NaN that stands for a spelling in any letter case.

    Example:
        >>> has_tag(np.array([1, np.nan, tagged_nan("Refused")]), "refused").tolist()
        [False, False, True]
    """
    return float(_bits(spelling).view(np.float64))


def has_tag(numbers: Float64Array, spelling: str) -> BoolArray:
    """Mark the numbers that are the :func:`tagged_nan` of a spelling."""
    return np.asarray(np.asarray(numbers, np.float64).view(np.int64) == _bits(spelling))


def is_tagged(numbers: Float64Array) -> BoolArray:
    """Mark the numbers that have any tag."""
    return np.asarray(np.asarray(numbers, np.float64).view(np.int64) >> 32 == _TAGGED_NAN)


def _bits(spelling: str) -> np.int64:
    return np.int64(_TAGGED_NAN << 32 | zlib.crc32(ascii(spelling.lower()).encode()))
