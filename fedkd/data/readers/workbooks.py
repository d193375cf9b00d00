"""Reader for Excel workbooks with one sheet of data."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from xml.etree.ElementTree import ParseError
from xml.parsers.expat import ExpatError
from zipfile import BadZipFile

from python_calamine import (
    CalamineError,
    CalamineSheet,
    CalamineWorkbook,
    SheetTypeEnum,
    SheetVisibleEnum,
)

from fedkd._utils.resource_limits import memory_limit
from fedkd.data.readers.headers import NUM_PROBED_RECORDS, find_header
from fedkd.data.readers.rows import find_columns, from_stored, pack_stored, read_rows
from fedkd.data.readers.sheet_scan import SheetScan, cell_address, cell_position, scan_sheet
from fedkd.data.readers.tables import ColumnNames, RawTable
from fedkd.errors import DataError

_BYTES_PER_CELL = 48  # of a sheet's rectangle, in calamine and in Python, even if it is empty
_MIN_ROW_CELLS = 10  # A row takes at least as long to read as this many cells.
_MAX_SPARSE_CELLS = 3_000_000  # They take about a second.
_MAX_CELLS_PER_VALUE = 100  # in a larger sheet
_Rows = list[list[Any]]


@dataclass(frozen=True)
class _Uncomputed:
    """A formula without a result."""

    address: str


def read_workbook(path: Path, origin: str, columns: ColumnNames) -> RawTable:
    """Read the sheet of data as a CSV file would be read. Formulas give their stored results."""
    try:
        with CalamineWorkbook.from_path(path) as workbook:
            scans = {name: scan_sheet(path, name) for name in _visible_sheets(workbook)}
            _check_extent(scans, origin)
            sheets = [
                workbook.get_sheet_by_name(name, load_merged_cells=scan.has_merged_cells)
                for name, scan in scans.items()
            ]
            sheet = _choose_sheet(sheets, origin)
            rows: _Rows = sheet.to_python()
    except (BadZipFile, CalamineError, ExpatError, KeyError, ParseError) as error:
        raise ValueError(str(error)) from error
    start = rows[:NUM_PROBED_RECORDS]
    records = [["" if cell == "" else str(from_stored(cell)) for cell in row] for row in start]
    _, index = find_header({"": records}, columns)
    positions = find_columns(records[index], origin, columns)
    top, left = sheet.start or (0, 0)
    corner = top + index + 1, left
    del rows[: index + 1]
    scan = scans[sheet.name]
    are_zeros_results = scan.has_results and columns.infer_labels  # Under DP, no other row counts.
    formulas = scan.uncomputed + ([] if are_zeros_results else scan.zeros)
    _mark_uncomputed(rows, formulas, corner, len(records[index]))

    def collect() -> RawTable:
        table = read_rows(iter(rows), records[index], positions, columns)
        table = _refuse_uncomputed(table, origin, columns) if formulas else table
        return replace(table, values={k: pack_stored(c, columns) for k, c in table.values.items()})

    table = collect()
    if scan.has_merged_cells and _fill_merged_cells(rows, sheet.merged_cell_ranges, corner):
        return replace(collect(), literal_values=table.values)
    return table


def _visible_sheets(workbook: CalamineWorkbook) -> list[str]:
    return [
        sheet.name
        for sheet in workbook.sheets_metadata
        if sheet.typ == SheetTypeEnum.WorkSheet and sheet.visible == SheetVisibleEnum.Visible
    ]


def _check_extent(scans: Mapping[str, SheetScan], origin: str) -> None:
    """Refuse sheets that together are too large, or nearly empty up to a stray cell."""
    areas = {name: scan.height * max(scan.width, _MIN_ROW_CELLS) for name, scan in scans.items()}
    num_cells = sum(scan.num_cells for scan in scans.values())
    is_sparse = sum(areas.values()) > max(_MAX_SPARSE_CELLS, _MAX_CELLS_PER_VALUE * num_cells)
    num_bytes = _BYTES_PER_CELL * sum(scan.height * scan.width for scan in scans.values())
    if is_sparse or num_bytes > memory_limit():
        name = max(areas, key=areas.__getitem__)
        scan = scans[name]
        raise DataError(
            f"The sheet {name!r} is too large to read: it reaches to the row and the column of "
            f"$value. {scan.num_cells:,} of its cells have any content, which may be a space.",
            value=cell_address(scan.height - 1, scan.width - 1),
            file=origin,
            code="sheet_too_large",
            hint="Delete the rows and columns beyond your data, or save the sheet as a CSV file.",
        )


def _mark_uncomputed(
    rows: _Rows, addresses: Iterable[str], corner: tuple[int, int], width: int
) -> None:
    """Put markers into rows of ``width`` cells, which start at ``corner`` of the sheet."""
    for address in addresses:
        row, column = cell_position(address)
        row -= corner[0]
        column -= corner[1]
        if row >= 0 and 0 <= column < width:
            rows += ([""] * width for _ in range(len(rows), row + 1))
            rows[row][column] = _Uncomputed(address)


def _refuse_uncomputed(table: RawTable, origin: str, columns: ColumnNames) -> RawTable:
    """Raise :class:`DataError` for a marked formula or, under DP, invalidate only its row."""
    found = {
        row: cell.address
        for cells in table.values.values()
        for row, cell in enumerate(cells)
        if isinstance(cell, _Uncomputed)
    }
    if found and columns.infer_labels:
        raise DataError(
            "The formula in the cell $value has no saved result.",
            value=found[min(found)],
            file=origin,
            code="uncomputed_formula",
            hint="Open the workbook in Excel or LibreOffice, recalculate it, and save it.",
        )
    values = {
        key: [None if isinstance(cell, _Uncomputed) else cell for cell in cells]
        for key, cells in table.values.items()
    }
    errors = dict.fromkeys(found, "a formula without a saved result")
    return replace(table, values=values, row_errors={**table.row_errors, **errors})


def _fill_merged_cells(
    rows: _Rows, ranges: Iterable[tuple[tuple[int, int], tuple[int, int]]], corner: tuple[int, int]
) -> bool:
    """Give merged cells the value of their first one, and return whether there are any.

    A range that is alone in its row is a subheading or a note, and stays as it is.

    Args:
        rows: The rows below the header.
        ranges: The first and last cell of each range, as positions in the sheet.
        corner: The position of the first cell of ``rows``.
    """
    is_changed = False
    for (top, left), (bottom, right) in ranges:
        if not (0 <= top - corner[0] < len(rows) and 0 <= left - corner[1] < len(rows[0])):
            continue
        span = slice(left - corner[1], right - corner[1] + 1)
        value = rows[top - corner[0]][span.start]
        for row in rows[top - corner[0] : bottom - corner[0] + 1]:
            if any(str(cell).strip() for cell in row[: span.start] + row[span.stop :]):
                row[span] = [value] * len(row[span])
                is_changed = True
    return is_changed


def _choose_sheet(sheets: Sequence[CalamineSheet], origin: str) -> CalamineSheet:
    """Return the only visible sheet with a table. Beside one, a single column counts as notes."""
    filled = [sheet for sheet in sheets if sheet.height]
    tables = [sheet for sheet in filled if sheet.height > 1 and sheet.width > 1] or filled
    if not tables:
        raise ValueError("the workbook is empty")
    if len(tables) > 1:
        raise DataError(
            "The workbook has several sheets of data: $value.",
            value=[sheet.name for sheet in tables],
            file=origin,
            code="several_sheets",
            hint="Hide or delete the others, or save the sheet as a file of its own. In Python, "
            f"pass `pd.read_excel(file, {tables[0].name!r}, engine='calamine')`.",
        )
    return tables[0]
