"""Which rows are one person's, and what enough people have in common.

An array of ``people`` has a number for each row's person. It is empty if no rows share one.
"""

from collections.abc import Iterable, Sequence

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array, Int64Array
from fedkd.columns.cells import representative_rows

MIN_COUNT = 5  # What fewer people have could identify someone, so drafts leave it out.
ONE_ROW_EACH: Int64Array = np.empty(0, np.int64)
# Far below 1, because correlated columns make coincidences likelier than the estimate.
MIN_EXPECTED_MATCHES = 1e-3
_MAX_SCALE_VALUES = 12  # A column with more distinct numbers is a measurement.
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)  # of Fibonacci hashing


def find_people(columns: Sequence[AnyArray]) -> Int64Array:
    """Take the copies of a row for one person, unless others would have that row by chance.

    Args:
        columns: Floats or the integer codes of strings, each of shape (num_rows,).

    Example:
        >>> ages = np.append(np.arange(20.0, 60), 57)
        >>> find_people([ages, ages * 3 % 41]).tolist()[-4:]
        [40, 38, 39, 40]
    """
    if not columns:
        return ONE_ROW_EACH
    keys = np.zeros(len(columns[0]), np.uint64)
    for column in columns:
        keys ^= np.asarray(column, np.float64).view(np.uint64)
        keys ^= keys >> np.uint64(32)
        keys *= _MULTIPLIER
    if np.diff(np.sort(keys)).all():
        return ONE_ROW_EACH
    codes = np.unique(keys, return_inverse=True)[1].astype(np.int32)
    # Categories often imply each other, but measurements agree by chance about as estimated.
    is_measured = any(
        c.dtype.kind == "f" and len(np.unique(c)) > _MAX_SCALE_VALUES for c in columns
    )
    is_common = can_coincide(columns, len(keys), 1 if is_measured else MIN_EXPECTED_MATCHES)
    people = np.where(is_common, np.arange(len(keys)), representative_rows(codes)[codes])
    return ONE_ROW_EACH if (people == np.arange(len(keys))).all() else people


def can_coincide(
    columns: Iterable[AnyArray], num_rows: int, min_matches: float = MIN_EXPECTED_MATCHES
) -> BoolArray:
    """Mark the rows that ``min_matches`` others would equal, if the columns were independent."""
    expected_matches = np.full(num_rows, float(num_rows))
    for column in columns:
        codes = column if column.dtype.kind == "i" else np.unique(column, return_inverse=True)[1]
        expected_matches *= (np.bincount(codes).take(codes) - 1) / num_rows
        if expected_matches.max(initial=0) < min_matches:  # Each column only lowers it.
            break
    return expected_matches >= min_matches


def select_people(people: Int64Array, rows: AnyArray) -> Int64Array:
    """Return the people of some rows, given by a mask or by their indices."""
    return people[rows] if len(people) else people


def count_people(people: Int64Array, mask: BoolArray) -> int:
    """Return the number of people who have one of the rows in ``mask``, shape (num_rows,)."""
    return len(np.unique(people[mask])) if len(people) else int(mask.sum())


def shared_range(values: Float64Array, people: Int64Array) -> tuple[float, float] | None:
    """Return the range whose ends five people reach, or None if there are not that many people.

    If they are too few for two ends, both are their median.

    Args:
        values: Finite numbers, shape (num_rows,).
        people: Their people.

    Example:
        >>> shared_range(np.arange(1.0, 101), ONE_ROW_EACH)
        (5.0, 96.0)
    """
    lowest = highest = values
    if len(people):
        lowest = np.full(people.max() + 1, np.nan)
        highest = lowest.copy()
        np.fmin.at(lowest, people, values)
        np.fmax.at(highest, people, values)
        lowest = lowest[~np.isnan(lowest)]
        highest = highest[~np.isnan(highest)]
    if len(lowest) < MIN_COUNT:
        return None
    low = float(np.partition(lowest, MIN_COUNT - 1)[MIN_COUNT - 1])
    high = float(np.partition(highest, -MIN_COUNT)[-MIN_COUNT])
    if low > high:
        low = high = float(np.quantile(lowest, 0.5, method="lower"))
    return low, high


def person_quantiles(
    values: Float64Array, people: Int64Array, levels: Sequence[float] | Float64Array
) -> Float64Array:
    """Return the quantiles of finite values, in which each person has the same weight."""
    if not len(people):
        return np.quantile(values, levels)
    weights = 1 / np.bincount(people).take(people)
    return np.quantile(values, levels, weights=weights, method="inverted_cdf")
