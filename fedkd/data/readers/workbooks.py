"""Reader for Excel workbooks with one sheet of data."""

from dataclasses import replace
from itertools import chain, islice
from pathlib import Path

from python_calamine import (
    CalamineError,
    CalamineSheet,
    CalamineWorkbook,
    SheetTypeEnum,
    SheetVisibleEnum,
)

from fedkd.data.readers.headers import NUM_PROBED_RECORDS, find_header
from fedkd.data.readers.rows import find_columns, from_stored, pack_stored, read_rows
from fedkd.data.readers.tables import ColumnNames, RawTable
from fedkd.errors import DataError


def read_workbook(path: Path, origin: str, columns: ColumnNames) -> RawTable:
    """Read the sheet of data as a CSV file would be read. Formulas give their stored results."""
    try:
        with CalamineWorkbook.from_path(path) as workbook:
            rows = iter(_choose_sheet(workbook, origin).to_python())
    except CalamineError as error:
        raise ValueError(str(error)) from error
    start = list(islice(rows, NUM_PROBED_RECORDS))
    records = [["" if cell == "" else str(from_stored(cell)) for cell in row] for row in start]
    _, index = find_header({"": records}, columns)
    positions = find_columns(records[index], origin, columns)
    table = read_rows(chain(start[index + 1 :], rows), records[index], positions, columns)
    return replace(table, values={key: pack_stored(c, columns) for key, c in table.values.items()})


def _choose_sheet(workbook: CalamineWorkbook, origin: str) -> CalamineSheet:
    """Return the only visible sheet with a table. Beside one, a single column counts as notes."""
    sheets = [
        workbook.get_sheet_by_name(sheet.name, load_merged_cells=False)
        for sheet in workbook.sheets_metadata
        if sheet.typ == SheetTypeEnum.WorkSheet and sheet.visible == SheetVisibleEnum.Visible
    ]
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
