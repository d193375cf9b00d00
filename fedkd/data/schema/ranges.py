"""The drafted range of a column, which no fewer than five people may decide."""

import math
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.columns.people import person_quantiles, shared_range
from fedkd.data.schema.cells import to_datetime
from fedkd.data.schema.model import MAX_INTEGER_CODES, Column, Constraints

_NUM_PROBES = 1000  # rows, which spare most columns a count of their distinct values


def with_range(column: Column, values: Float64Array, people: Int64Array) -> Column:
    """Add the bounds that a column lacks, and where most of the values lie.

    Args:
        column: A column of numbers or dates.
        values: Its finite values, shape (num_present,).
        people: Their people, as in :mod:`fedkd.columns.people`.
    """
    shared = shared_range(values, people)
    # A generator needs some range, even if it never draws from it.
    values = (values.clip(*shared) if shared else np.zeros(1)).clip(*column.bounds)
    lowest, highest = values.min(), values.max()
    bounds: tuple[float | str, float | str]
    if column.kind == "date":
        bounds = _whole_years(values, column)
    elif shared and lowest == highest and lowest in (0, 1):
        bounds = 0, 1  # It may be a rare flag, and the bounds must not tell whether anyone has it.
    else:
        bounds = _round_outward(lowest, highest, is_integer=column.is_whole)
    drafted = dict(zip(("minimum", "maximum"), bounds, strict=True))
    declared = column.constraints.model_dump(exclude_none=True)
    column = column.model_copy(update={"constraints": Constraints(**(drafted | declared))})
    if not shared or (column.kind != "date" and has_few_values(values)):
        return column
    low, high = column.bounds
    bottom, median, top = person_quantiles(values, people, [0.05, 0.5, 0.95]).tolist()
    if column.kind == "date":
        # A placeholder, such as 9999-12-31, would otherwise squeeze all real dates into one bin.
        years = _whole_years(np.array([bottom, top]), column)
        narrowed = column.model_copy(update={"typical_range": years})
        first, last = narrowed.typical_bounds or column.bounds
        return narrowed if 3 * (last - first) < high - low else column
    update: dict[str, Any] = {}
    if median - low < 0.1 * (high - low):
        update["skewed"] = True
    if 0 < 3 * (top - bottom) < high - low:
        update["typical_range"] = _round_outward(bottom, top, is_integer=column.is_whole)
    return column.model_copy(update=update)


def has_few_values(values: Float64Array) -> bool:
    """Return whether at most ``MAX_INTEGER_CODES`` of the finite values are distinct."""
    parts = values[:_NUM_PROBES], values
    return all(len(np.unique(part)) <= MAX_INTEGER_CODES for part in parts)


def _round_outward(low: float, high: float, *, is_integer: bool) -> tuple[float, float]:
    """Widen a range to multiples of a round step, of which it spans between two and ten."""
    span = min(high - low, 1e300) or abs(high) or 1.0
    exponent = math.floor(math.log10(max(span, 1e-300)))
    step = 10.0**exponent / (2 if span < 3 * 10.0**exponent else 1)
    step = max(step, 1) if is_integer else step
    bottom = min(round(math.floor(low / step) * step, 1 - exponent), float(low))
    top = max(round(math.ceil(high / step) * step, 1 - exponent), float(high))
    return (int(bottom), int(top)) if is_integer else (bottom, top)


def _whole_years(days: Float64Array, column: Column) -> tuple[str, str]:
    """Widen the range of dates to whole years."""
    first = to_datetime(days.min()).replace(month=1, day=1, hour=0, minute=0, second=0)
    last = to_datetime(days.max()).replace(month=12, day=31, hour=23, minute=59, second=59)
    iso = "%Y-%m-%d" if column.type == "date" else "%Y-%m-%dT%H:%M:%SZ"
    pattern = iso if column.format == "default" else column.format
    return first.strftime(pattern), last.strftime(pattern)
