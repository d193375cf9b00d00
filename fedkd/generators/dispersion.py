"""Keep an untrusted table generator from repeating the cells of a chosen record."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from fedkd.data.types.table import TableRows
from fedkd.generators.tables import TableKind, schema_generator

MAX_SHARE = 0.01  # of the rows in one combination of bins and categories
MIN_REPEATS = 3  # Fewer equal rows occur by chance in a small sample.
MAX_UNIFORM_RATIO = 20  # In a narrow table, every combination has a large share.


def disperse(rows: TableRows, kind: TableKind, seed: int) -> TableRows:
    """Redraw half of the cells of each row whose bins and categories are repeated too often.

    The new cells are uniform over the schema. Refusing such a generator is no option, since an
    honest one also repeats a row for a class that is too small to have more than one bin.

    Args:
        rows: Samples of a generator.
        kind: The generator's kind. Only its schema is used, as the sender chooses the bins.
        seed: Seed for the new cells.

    Returns:
        As many rows, of which those in rare combinations are unchanged.
    """
    uniform = schema_generator(kind.schema, 1)
    _, combination, counts = np.unique(
        uniform.kind.encode(rows), axis=0, return_inverse=True, return_counts=True
    )
    chance = math.prod(1 / max(cells.size - 1, 1) for cells in uniform.kind.columns)
    limit = max(MIN_REPEATS, len(rows) * max(MAX_SHARE, MAX_UNIFORM_RATIO * chance))
    is_repeated = counts[combination.ravel()] > limit
    if not is_repeated.any():
        return rows
    fresh = uniform.sample(len(rows), seed)
    num_columns = len(rows.columns)
    ranks = np.random.default_rng([seed, 1]).random((len(rows), num_columns)).argsort(axis=1)
    redraw = is_repeated[:, None] & (ranks < num_columns / 2)
    in_numbers, in_categories = np.split(redraw, [rows.numbers.shape[1]], axis=1)
    return replace(
        rows,
        numbers=np.where(in_numbers, fresh.numbers, rows.numbers),
        categories=np.where(in_categories, fresh.categories, rows.categories),
    )
