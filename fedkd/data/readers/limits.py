"""Limits on what a data file may hold, beyond which fedkd refuses it."""

from collections.abc import Sequence
from dataclasses import replace
from operator import length_hint
from typing import Any

import pyarrow.compute as pc

from fedkd.columns.cells import ArrowCells
from fedkd.data.readers.tables import ColumnNames, RawTable
from fedkd.errors import DataError

MAX_CELL_LENGTH = 10_000_000  # characters. A text of this length takes 0.5 GB to tokenize.
MAX_ROW_LENGTH = 3 * MAX_CELL_LENGTH  # characters of a CSV row, which is parsed as a whole
MAX_LABEL_LENGTH = 1000


def limit_cells(table: RawTable, origin: str, columns: ColumnNames) -> RawTable:
    """Raise :class:`DataError` for an overlong cell or, under DP, invalidate only its row."""
    for role, cells in table.values.items():
        noun, limit = ("label", MAX_LABEL_LENGTH) if role == "label" else ("cell", MAX_CELL_LENGTH)
        rows = _find_long_cells(cells, limit)
        if not rows:
            continue
        reason = f"a {noun} beyond the limit of {limit:,} characters"
        if columns.infer_labels:
            hint = "Shorten it, or remove the row."
            message = f"Row $value has {reason}."
            raise DataError(message, value=rows[0] + 1, file=origin, code="long_cell", hint=hint)
        errors = dict.fromkeys(rows, reason)
        kept = [None if row in errors else cell for row, cell in enumerate(cells)]
        values = {**table.values, role: kept}
        table = replace(table, values=values, row_errors={**table.row_errors, **errors})
    return table


def _find_long_cells(cells: Sequence[Any], limit: int) -> list[int]:
    if isinstance(cells, ArrowCells):
        is_large = cells.may_have_strings and cells.array.get_total_buffer_size() > limit
        longest = pc.max(pc.binary_length(cells.array)).as_py() if is_large else 0
    else:
        longest = max(map(length_hint, cells), default=0)
    if (longest or 0) <= limit:
        return []
    return [row for row, c in enumerate(cells) if isinstance(c, str | bytes) and len(c) > limit]
