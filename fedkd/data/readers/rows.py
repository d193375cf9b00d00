"""Conversion of the rows below a header to columns, for CSV files and sheets alike."""

import csv
from collections.abc import Callable, Iterator, Sequence
from datetime import date, datetime, time
from itertools import islice
from typing import Any

from fedkd.columns.cells import concat_cells, pack_cells
from fedkd.columns.names import column_name
from fedkd.data.readers.tables import ColumnNames, RawTable
from fedkd.errors import DataError, closest

_BLOCK_ROWS = 4096  # that are held as Python objects
_MAX_EXACT_INTEGER = 2**53
_EXTRA_FIELD = ", from an unquoted delimiter or from row names without a heading"


def find_columns(header: Sequence[str], origin: str, columns: ColumnNames) -> dict[str, int]:
    """Call :meth:`ColumnNames.find`, and say if the header itself seems to be missing."""
    try:
        return columns.find(header, origin)
    except DataError as error:
        if columns.required and error.key and not any(closest(n, header) for n in columns.required):
            example = ",".join(sorted(columns.required))
            error.add_hint(f"If the file has no header, add one such as `{example}`.")
        raise


def read_rows(
    rows: Iterator[list[Any]],
    header: Sequence[str],
    positions: dict[str, int],
    columns: ColumnNames,
    pack: Callable[[Sequence[Any]], Sequence[Any]] = tuple,
) -> RawTable:
    """Collect the selected columns, tolerating missing or extra empty trailing fields.

    Args:
        rows: The rows below the header, with "" for an empty cell.
        header: The headings.
        positions: The result of :func:`find_columns`.
        columns: The selection, and its options.
        pack: Converts the cells that one column has in a block of rows.
    """
    row_errors: dict[int, str] = {}
    heading = list(map(normalize_heading, header))
    padded = _pad_rows(rows, heading, row_errors, keeps_blank=columns.counts_blank_rows)
    parts: dict[str, list[Sequence[Any]]] = {key: [] for key in positions}
    while block := list(zip(*islice(padded, _BLOCK_ROWS), strict=False)):
        for key, index in positions.items():
            parts[key].append(pack(block[index]))
    values = {key: concat_cells(parts[key]) for key in parts}
    return RawTable(tuple(columns.name(header)), values, row_errors)


def normalize_heading(cell: object) -> str:
    """Return the form in which a header is recognized if it recurs among the rows."""
    return column_name(cell).strip("\ufeff \t").lower()


def _pad_rows(
    rows: Iterator[list[Any]],
    heading: Sequence[str],
    row_errors: dict[int, str],
    *,
    keeps_blank: bool,
) -> Iterator[list[Any]]:
    """Yield the rows, blank ones only on request, padded with None, and fill ``row_errors``."""
    width = len(heading)
    names = frozenset(heading if width > 1 else ())
    index = 0
    try:
        for row in rows:
            first = normalize_heading(row[0])
            if not first and not any(str(cell).strip() for cell in row):
                # An empty line is only a row if the file has a single column.
                if not keeps_blank or len(row) <= 1 < width:
                    continue
                row_errors[index] = "no values"
            elif len(row) > width and any(row[width:]):
                cause = _EXTRA_FIELD if len(row) == width + 1 else ""
                row_errors[index] = f"{len(row)} fields instead of {width}{cause}"
            elif first in names and _is_repeated_header(heading, row):
                row_errors[index] = "a repeated header"
            yield row if len(row) >= width else row + [None] * (width - len(row))
            index += 1
    except csv.Error as error:
        raise ValueError(f"in row {index + 1}, {error}") from error


def _is_repeated_header(heading: Sequence[str], row: Sequence[Any]) -> bool:
    """Return whether a row repeats the header, as in concatenated files.

    Raises ``ValueError`` if the columns are reordered, since the following rows would be misread.
    """
    cells = list(map(normalize_heading, row))
    if cells != heading and sorted(cells) == sorted(heading):
        raise ValueError(f"a second header, {','.join(cells)!r}, has a different column order")
    return cells == heading


def pack(cells: list[Any], columns: ColumnNames) -> Sequence[Any]:
    """Move a table's cells to Arrow, except under DP, where no cell may affect the others' time."""
    return pack_cells(cells) if columns.input_type == "table" and columns.infer_labels else cells


def pack_stored(cells: Sequence[Any], columns: ColumnNames) -> Sequence[Any]:
    """Like :func:`pack`, for formats that store integers as floats, and days beside times."""
    values = list(map(from_stored, cells))
    if columns.infer_labels and set(map(type, values)) - {type(None)} == {int, float}:
        values = [None if value is None else float(value) for value in values]
    return pack(values, columns)


def from_stored(cell: object) -> Any:
    """Convert a cell of a workbook, or of a Stata or SAS file, to the value that a person sees.

    Example:
        >>> from_stored(7.0), from_stored(7.5), from_stored(time(8, 30)), from_stored("")
        (7, 7.5, '08:30:00', None)
    """
    if isinstance(cell, float):
        return int(cell) if cell.is_integer() and abs(cell) <= _MAX_EXACT_INTEGER else cell
    if type(cell) is date:
        return datetime.combine(cell, time())
    if isinstance(cell, time):
        return cell.isoformat()
    return None if cell == "" else cell
