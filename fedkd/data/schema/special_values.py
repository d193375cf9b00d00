"""Numbers that stand apart from a column's measurements: codes for "missing", or top codes.

No rule can tell those two apart, so such a number gets an indicator of its own, which suits both.
"""

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.data.schema.cells import number_name

MAX_CODES = 12  # distinct numbers up to which a column may hold codes rather than measurements
MIN_ROWS = 10  # for any statement about a distribution
LEVELS = (0, 0.05, 0.25, 0.5, 0.75, 0.95, 1)
IQR_PER_STD = 1.349  # of a normal distribution
_MIN_SENTINEL_Z_SCORE = 3.5  # the usual threshold for robust z-scores (Iglewicz and Hoaglin, 1993)
_MIN_REPEATS = 3
REMOTE_RATIO = 5  # to the largest other magnitude
_MAX_ZERO_FRACTION = 1 / 3  # of the cells. More zeros are a real group, such as people without pay.
_MIN_GAP_FRACTION = 0.2  # of the other values' range
_NUM_NEIGHBORS = 12  # distinct values that describe a tail
_MIN_GAP_RATIO = 2  # to the widest step between those
_FALSE_ALARM_RATE = 0.001
_MAX_SENTINELS = 3  # at each end, as in surveys with 97, 98 and 99
_USUAL_CODES = [
    *(sign * int(digit * size) for sign in (-1, 1) for digit in "987" for size in range(2, 8)),
    *(-9, -8, -7),
]


def find_missing_codes(numbers: Float64Array) -> list[str]:
    """Return the repeated values that are spelled like -999 and lie far from all others.

    Two rows suffice, since these spellings identify nobody. :func:`find_isolated_values` finds
    other codes, by their distribution alone.

    Args:
        numbers: One column, shape (num_rows,). Values that are not finite are ignored.
    """
    finite = numbers[np.isfinite(numbers)]
    # A code lies beyond all ordinary values, so most columns need not be sorted.
    extremes = {finite.min(), finite.max()} if len(finite) else set()
    if extremes.isdisjoint(_USUAL_CODES):
        return []
    values, counts = np.unique(finite, return_counts=True)
    is_candidate = np.isin(values, _USUAL_CODES) & (counts > 1)
    rest = values[~is_candidate]
    if len(rest) < 2:
        return []
    codes = []
    for value in values[is_candidate].tolist():
        gap = max(rest[0] - value, value - rest[-1])
        is_only_negative = value < 0 <= rest[0]
        if is_only_negative or gap > rest[-1] - rest[0]:
            codes.append(number_name(value))
    return codes


def find_isolated_values(cells: Float64Array) -> dict[float, int]:
    """Count the numbers that look like codes for "missing" in cells of shape (num_rows,).

    Example:
        >>> find_isolated_values(np.append(np.arange(20.0, 90), [-200, -200, -200]))
        {-200.0: 3}
    """
    numbers = np.sort(cells[np.isfinite(cells)])
    return find_sentinels(numbers, *np.unique(numbers, return_counts=True))


def find_sentinels(
    numbers: Float64Array, values: Float64Array, counts: Int64Array
) -> dict[float, int]:
    """Count the values at either end that lie apart from all others, whatever their digits.

    Args:
        numbers: The sorted cells, shape (num_present,).
        values: Their distinct values, shape (num_distinct,).
        counts: The number of cells with each, shape (num_distinct,).
    """
    found = {}
    for step in (1, -1):
        ends = (array[::step][:_MAX_SENTINELS].tolist() for array in (values, counts))
        codes: dict[float, int] = {}
        for value, count in zip(*ends, strict=True):
            codes[value] = count
            others = numbers[::step][sum(codes.values()) :]
            distinct = values[::step][len(codes) :]
            if len(others) < MIN_ROWS or len(distinct) < 2:
                break
            if min(codes.values()) >= _MIN_REPEATS:
                is_code = _is_repeated_code(value, count, others, distinct)
                # In a short scale, several values beyond a gap are just its upper part.
                is_code &= len(codes) == 1 or len(values) > MAX_CODES
            else:  # Several rare values are the outliers of a long tail.
                is_code = len(codes) == 1 and _is_absurd(value, others)
            if is_code:
                found.update(codes)
    return found


def _is_absurd(value: float, others: Float64Array) -> bool:
    """Judge a value that hardly repeats, given the other cells sorted from nearest to farthest."""
    nearest, tail, lower, _, upper, far_tail, farthest = _quantiles(others)
    size = max(abs(nearest), abs(farthest))
    if value < 0 <= nearest:
        return value.is_integer() and -value > REMOTE_RATIO * size
    has_short_tails = upper != lower and size <= 2 * max(abs(tail), abs(far_tail))
    return value.is_integer() and has_short_tails and abs(value) > 2 * REMOTE_RATIO * size


def _is_repeated_code(
    value: float, count: int, others: Float64Array, distinct: Float64Array
) -> bool:
    """Judge a value at one end of a column.

    Args:
        value: The value.
        count: The number of cells that have it.
        others: The other cells, sorted from nearest to farthest, shape (num_others,).
        distinct: Their distinct values in the same order, shape (num_distinct,).
    """
    nearest, _, lower, median, upper, _, farthest = _quantiles(others)
    gap = abs(value - nearest)
    is_only_negative = value < 0 <= nearest and value.is_integer()
    if abs(value) > REMOTE_RATIO * max(abs(nearest), abs(farthest)):
        return True
    if len(distinct) < MAX_CODES:  # A few codes or brackets may have any spacing.
        return is_only_negative and gap > abs(farthest - nearest)
    if is_only_negative:
        # -1 may just be the lowest step of a scale, which is then rarer than the next one.
        is_next_step = value == -1 and gap <= distinct.item(1) - nearest
        return not is_next_step or count > int(np.sum(others == nearest))
    if value == 0:  # Amounts often have a real zero, so the others must stay well clear of it.
        spread = abs(upper - lower)
        is_far = gap > spread and abs(median) > _MIN_SENTINEL_Z_SCORE * spread / IQR_PER_STD
        is_suspect = is_far and count < _MAX_ZERO_FRACTION * (count + len(others))
    else:  # A sensor that saturates piles cells onto its limit, but close to the other values.
        is_suspect = value.is_integer() and gap > _MIN_GAP_FRACTION * abs(farthest - nearest)
    return is_suspect and _is_isolated(value, count, distinct)


def _is_isolated(value: float, count: int, distinct: Float64Array) -> bool:
    """Return whether a smooth tail would not leave such a gap before a value with ``count`` cells.

    Args:
        value: The value at the end of the tail.
        count: The number of cells that have it.
        distinct: The other distinct values, from nearest to farthest, shape (num_distinct,).
    """
    neighbors = distinct[: min(_NUM_NEIGHBORS, len(distinct) // 2)]
    # In a long tail, the gaps grow with the values, so they are compared on a log scale.
    tail = np.log(np.abs(np.append(value, neighbors) - distinct[-1]))
    gap, *steps = np.abs(np.diff(tail)).tolist()
    # In an exponential tail, the gap after the k most extreme cells is exponential with mean
    # scale / k (Renyi, 1953). Since the scale is estimated, the test has a Pareto distribution.
    total = sum(rank * step for rank, step in enumerate(steps, 1))
    p_value = (total / (total + count * gap)) ** len(steps) if total else 0.0
    # Rounding also piles cells onto one value, but leaves similar gaps between its neighbors.
    return bool(p_value < _FALSE_ALARM_RATE and gap > _MIN_GAP_RATIO * max(steps))


def _quantiles(cells: Float64Array) -> list[float]:
    """Return the cells at :data:`LEVELS` of an array that is sorted in either direction."""
    return [cells.item(round(level * (len(cells) - 1))) for level in LEVELS]
