"""Table rows that are drawn from a schema alone, for clients that send no statistics.

A schema gives each column's range or categories, but not how often each value occurs. Drawing every
cell independently covers tables of measurements. It misses *sparse* tables, in which most cells
hold one common value, such as 0 or "no": a patient with half of all diagnoses is so unlike any real
one that the teachers give all such rows the same answer, and the student learns nothing.

So only half of the rows stay as they are drawn. Each of the others guesses the columns' common
values, and how sparse the table is. Most guesses are wrong, but the student only needs some queries
near the real rows.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd.data.schema.model import Column, DataSchema
from fedkd.data.types.table import TableRows
from fedkd.generators.column_partitions import NumericBins, Word
from fedkd.generators.tables.generator import TableGenerator
from fedkd.generators.tables.kind import MAX_BINS, TableKind

SPARSE_SHARE = 0.5  # of the rows
TOP_SHARE = 0.25  # of the sparse rows, which guess that numbers are mostly at their maximum
MAX_SHARED_CATEGORIES = 32  # bounds the memory, and leaves some rows for each guess


class SchemaGenerator(TableGenerator):
    """Draws each cell independently, and then resets most cells of some rows to common values.

    Each party builds it with :func:`schema_generator`, so it is never sent or loaded.
    """

    def transfer_id(self, num_samples: int, seed: int) -> str:
        """Identify the rows, which differ from a plain generator's with the same parameters.

        A party with fedkd 0.6.0 draws no sparse rows. It must notice that its queries are others.
        """
        plain_id = super().transfer_id(num_samples, seed)
        return hashlib.sha256(f"sparse rows {plain_id}".encode()).hexdigest()

    def _sample(self, labels: Int64Array, rng: np.random.Generator) -> TableRows:
        schema = self.kind.schema
        rows = replace(super()._sample(labels, rng), data_schema=schema)
        # A sparse row keeps between one and all of its cells, uniformly on a log scale.
        exponents = np.minimum(rng.random(len(rows)) / SPARSE_SHARE - 1, 0)
        density = float(len(schema.fields)) ** exponents
        arrays = rows.feature_arrays()
        for name, common in _guess_common_values(schema.model_columns, len(rows), rng):
            arrays[name] = np.where(rng.random(len(rows)) < density, arrays[name], common)
        return rows.with_feature_arrays(arrays)


def schema_generator(schema: DataSchema, num_classes: int) -> SchemaGenerator:
    """Return a generator of dense and sparse rows that needs no statistics.

    Its rows suffice for nearly linear tasks. It has no classifier, and no value is missing.

    Raises:
        DataError: If the schema lacks a column's range or categories.
    """
    kind = TableKind(num_classes, schema, MAX_BINS, moments=0)
    parameters = {name: np.zeros(shape) for name, shape in kind.parameter_shapes.items()}
    for cells, span in zip(kind.columns, kind.spans, strict=True):
        probs = np.append(np.full(cells.size - 1, 1 / (cells.size - 1)), 0)
        if isinstance(cells, NumericBins):
            is_even = not (cells.column.skewed or cells.column.typical_range)
            positions = np.interp(cells.edges, cells.grid, range(len(cells.grid)))
            masses = (cells.widths if is_even else np.diff(positions)) + 1e-100
            probs[:-1] = masses / masses.sum()
        parameters["probs"][:, span] = (0.05, 0.95) if isinstance(cells, Word) else probs
    return SchemaGenerator(kind, parameters)


def _guess_common_values(
    columns: Sequence[Column], num_rows: int, rng: np.random.Generator
) -> Iterator[tuple[str, AnyArray]]:
    """Yield column names, with each row's guess at the most common value, shape (num_rows,).

    A row guesses alike for all columns, since independent guesses would never all be right. For
    numbers, it picks the bottom or the top of their ranges. For categories, it ranks the names that
    several columns share, such as "no" and "yes", and picks each column's best.
    """
    picks_top = rng.random(num_rows) < TOP_SHARE
    counts = Counter(level for column in columns for level in column.levels or () if level)
    shared = [level for level, count in counts.most_common(MAX_SHARED_CATEGORIES) if count > 1]
    ranks = rng.random((len(shared), num_rows))
    for column in columns:
        is_listed = np.isin(shared, column.levels or ())
        if column.kind == "number":
            bottom, top = _common_numbers(column)
            yield column.name, np.where(picks_top, top, bottom)
        elif column.kind == "category" and is_listed.any():
            yield column.name, np.array(shared, object)[is_listed][ranks[is_listed].argmax(axis=0)]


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
