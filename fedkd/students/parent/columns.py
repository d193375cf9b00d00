"""Translate between the inputs of a parent and a child, whose table may have gained columns."""

from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.columns.cells import Coded
from fedkd.data.schema import Column, DataSchema, apply_schema
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.models.tabular.preprocessing import TableEncoder


def conform(samples: Inputs, spec: InputSpec, filler: TableRows | None = None) -> Inputs:
    """Return samples as a student with this ``spec`` reads them.

    A table loses the columns that the student lacks, and takes any that it needs from ``filler``.
    """
    if isinstance(samples, Embedded):
        return samples
    if not isinstance(samples, TableRows):
        return spec.conform(samples, "The parent's inputs")
    source = to_data_schema(samples.schema)
    target = to_data_schema(spec.schema)
    cells = samples.cells()
    arrays = filler.cells() if filler else {}
    for column in target.fields:
        if column.name in cells:
            arrays[column.name] = _convert(cells[column.name], source[column.name], column)
    return TableRows.from_arrays({name: arrays[name] for name in target.names}, target)


def _convert(cells: Any, source: Column, target: Column) -> Any:
    """Read parsed cells as another column, which may have category codes in place of numbers."""
    if source.is_numeric == target.is_numeric:
        return cells
    if target.is_numeric or not target.levels:
        return _parse(cells, target)
    names = dict(zip(_parse(list(target.levels), source).tolist(), target.levels, strict=True))
    return Coded.of_strings([names.get(number, "") for number in cells.tolist()])


def _parse(cells: Any, column: Column) -> AnyArray:
    return apply_schema(DataSchema(fields=(column,)), {column.name: cells})[0][column.name]


def gained_features(samples: Inputs, queries: Inputs, spec: InputSpec) -> Float64Array:
    """Encode what a parent cannot read: new columns and new categories, (num_samples, dim).

    Args:
        samples: Samples with the child's inputs.
        queries: The child's queries, to which the encoding is fitted.
        spec: The parent's inputs.
    """
    parts = [np.zeros((len(samples), 0))]
    if not (isinstance(samples, TableRows) and isinstance(queries, TableRows)):
        return parts[0]
    old = to_data_schema(spec.schema)
    new = to_data_schema(samples.schema)
    if gained := [name for name in new.names if name not in old.names]:
        schema = new.select(gained)
        fitted, encoded = (
            TableRows.from_arrays({name: rows.cells()[name] for name in gained}, schema)
            for rows in (queries, samples)
        )
        parts.append(TableEncoder.fit(fitted).transform(encoded).astype(np.float64))
    for name, cells in zip(samples.categorical, samples.strings, strict=True):
        known = old[name].levels if name in old.names else None
        if known and (levels := [level for level in new[name].levels or () if level not in known]):
            parts.append(np.equal.outer(cells.to_array(), np.array(levels, object)).astype(float))
    return np.hstack(parts)
