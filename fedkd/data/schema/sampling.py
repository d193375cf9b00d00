"""Random values that satisfy the columns of a schema."""

import math
from collections import Counter

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd.data.schema.model import Column

SPARSE_SHARE = 0.5  # of the rows
TOP_SHARE = 0.25  # of the sparse rows, which guess that numbers are mostly at their maximum
MAX_SHARED_CATEGORIES = 32  # bounds the memory, and leaves some rows for each guess


def sample_column(column: Column, count: int, rng: np.random.Generator) -> AnyArray | None:
    """Draw cells uniformly from a column's categories, or from its typical or valid range.

    A skewed column is drawn uniformly on a cube-root scale.

    Args:
        column: The column, whose declaration is all that the result depends on.
        count: Number of cells.
        rng: The source of randomness.

    Returns:
        Cells as :func:`apply_schema` returns them, shape (count,), or None if the column has
        neither categories nor a finite range.
    """
    if not column.is_numeric:
        return rng.choice(np.array(column.levels, object), count) if column.levels else None
    low, high = column.typical_bounds or column.bounds
    if not math.isfinite(high - low):
        return None
    fractions = rng.random(count) ** (3 if column.skewed else 1)
    if column.type in ("number", "datetime"):
        return low + fractions * (high - low)
    return np.minimum(np.floor(low + fractions * (high - low + 1)), high)


def sparsify_rows(
    arrays: dict[str, AnyArray],
    columns: tuple[Column, ...],
    num_rows: int,
    rng: np.random.Generator,
) -> None:
    """Reset most cells of some random rows to values that may be the columns' most common ones.

    Independent cells cover tables of measurements. They miss *sparse* tables, in which most cells
    hold one common value, such as 0 or "no": a patient with half of all diagnoses is so unlike any
    real one that the teachers give all such rows the same answer, and the student learns nothing.

    A schema tells neither the common values nor how sparse the table is, so half of the rows guess
    both. A row guesses alike for all columns, since independent guesses would never all be right.
    For numbers, it picks the bottom or the top of their ranges. For categories, it ranks the names
    that several columns share, and picks each column's best. Most guesses are wrong, but the
    student only needs some queries near the real rows.

    Args:
        arrays: Each column's cells by name, shape (num_rows,). Its entries are replaced.
        columns: The columns' declarations. Dates and free text stay as they are.
        num_rows: Number of rows.
        rng: The source of randomness.
    """
    # A sparse row keeps between one and all of its cells, uniformly on a log scale.
    density = float(len(columns)) ** np.minimum(rng.random(num_rows) / SPARSE_SHARE - 1, 0)
    picks_top = rng.random(num_rows) < TOP_SHARE
    counts = Counter(level for column in columns for level in column.levels or () if level)
    shared = [level for level, count in counts.most_common(MAX_SHARED_CATEGORIES) if count > 1]
    ranks = rng.random((len(shared), num_rows))
    for column in columns:
        is_listed = np.isin(shared, column.levels or ())
        if column.kind == "number":
            bottom, top = _common_numbers(column)
            common = np.where(picks_top, top, bottom)
        elif column.kind == "category" and is_listed.any():
            common = np.array(shared, object)[is_listed][ranks[is_listed].argmax(axis=0)]
        else:
            continue
        arrays[column.name] = np.where(rng.random(num_rows) < density, arrays[column.name], common)


def _common_numbers(column: Column) -> tuple[float, float]:
    """Return the two values at which a column's cells are most likely to pile up.

    These are the ends of its typical or valid range. Zero replaces a negative end, as in a column
    of gains and losses. A skewed column declares that it is the lower one.
    """
    low, high = np.clip(column.typical_bounds or column.bounds, *column.bounds)
    if column.is_whole:
        low = math.ceil(low)
        high = max(low, math.floor(high))
    bottom = 0.0 if low < 0 <= high else low
    return bottom, bottom if column.skewed else high
