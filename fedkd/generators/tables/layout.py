"""The cells of all columns of a table, which its statistics and its generator share."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd.data.schema.differences import to_differences
from fedkd.data.schema.model import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.generators.base import (
    GeneratorKind,
)
from fedkd.generators.columns import Cells, divide_column, word_sets

DEFAULT_BINS = 12  # without DP. More bins reveal more, and the noise leaves little of them.


@dataclass(frozen=True)
class TableLayout(GeneratorKind):
    """The base of kinds that divide each column of a schema into cells.

    Attributes:
        schema: The input columns, with their ranges and categories.
        num_bins: The number of regular bins of a numeric column. Some are subdivided.
    """

    schema: DataSchema
    num_bins: int = DEFAULT_BINS

    @cached_property
    def columns(self) -> list[Cells]:
        """The partition of each column. The words of free-text columns come last."""
        fields = sorted(self.schema.model_columns, key=lambda column: column.kind == "text")
        return [cells for column in fields for cells in divide_column(column, self.num_bins)]

    @cached_property
    def spans(self) -> list[slice]:
        """Each column's range within the concatenated cells of all columns."""
        stops = np.cumsum([cells.size for cells in self.columns]).tolist()
        return list(map(slice, [0, *stops], stops))

    def encode(self, rows: TableRows) -> Int64Array:
        """Return each row's cell in each of :attr:`columns`, shape (num_samples, num_columns)."""
        pairs = zip(self.columns, self.read(rows), strict=True)
        return np.column_stack([cells.encode(values) for cells, values in pairs])

    def read(self, rows: TableRows) -> list[AnyArray]:
        """Return the values of each of :attr:`columns`, with shape (num_samples,)."""
        rows = rows.conform(self.layout, "The table")
        values = dict(zip(rows.numeric, to_differences(rows.numbers, self.schema).T, strict=True))
        values |= zip(rows.categorical, (cells.to_array() for cells in rows.strings), strict=True)
        values |= {c.name: word_sets(c, values[c.name]) for c in self.schema.fields if c.free_text}
        return [values[cells.column.name] for cells in self.columns]

    @property
    def layout(self) -> dict[str, Any]:
        """The column names and which are categorical, as in ``TableRows.schema``."""
        categorical = [column.name for column in self.schema.fields if not column.is_numeric]
        return {"columns": list(self.schema.names), "categorical": categorical}

    @property
    def file_warning(self) -> str:
        """A sentence on the private values in a drafted schema, or "" for a declared one."""
        text = "This file lists ranges, categories and words from private tables."
        return text if self.schema.is_drafted else ""
