"""What calamine does not tell about a sheet: its extent, and the formulas without a result.

calamine loads a sheet as a full rectangle, and aborts the process if that does not fit into memory.
So the sheet's XML is searched first, which takes a fraction of the time of reading it.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from string import ascii_uppercase, digits
from xml.etree import ElementTree
from zipfile import ZipFile

_PIECE_BYTES = 2**22
_HAS_CONTENT = rb"[^>]*+(?<!/)>\s*+<(?!/)"  # A cell without any may still have a style.
_FILLED_COLUMN = re.compile(rb' r="([A-Z]{1,3})\d' + _HAS_CONTENT)
_LAST_FILLED_CELL = re.compile(rb'(?s:.*) r="([A-Z]{1,3}\d+)"' + _HAS_CONTENT)
_FORMULA = re.compile(
    rb' r="(?P<cell>[A-Z]{1,3}\d+)"(?P<attributes>[^>]*+)>\s*+'
    rb"<(?:\w+:)?f\b(?:[^>]*/>|[^>]*>[^<]*</[^>]*>)\s*+(?:<(?:\w+:)?v>)?(?P<result>[^<]*)"
)


@dataclass
class SheetScan:
    """The extent and the formulas of a sheet. Cells are named by addresses such as "B7".

    Attributes:
        last_cell: The last cell with any content.
        columns: The letters of the columns with any content.
        num_cells: The number of cells with any content.
        uncomputed: The formulas without a result.
        zeros: The formulas with the result 0, if the workbook asks to be computed when it is
            opened. That is XlsxWriter's placeholder.
        has_results: Whether any formula has another result.
        has_merged_cells: Whether there may be merged cells, for which calamine takes another pass.
    """

    last_cell: str = "A1"
    columns: set[str] = field(default_factory=set)
    num_cells: int = 0
    uncomputed: list[str] = field(default_factory=list)
    zeros: list[str] = field(default_factory=list)
    has_results: bool = False
    has_merged_cells: bool = False


def scan_sheet(path: Path, name: str) -> SheetScan:
    """Search the sheet called ``name``, in a workbook that calamine can open."""
    scan = SheetScan()
    with ZipFile(path) as archive:
        member, is_stale = _find_sheet(archive, name)
        for piece in _read_pieces(archive, member):
            if columns := _FILLED_COLUMN.findall(piece):
                scan.columns.update(map(bytes.decode, set(columns)))
                scan.num_cells += len(columns)
            if columns and (last := _LAST_FILLED_CELL.match(piece)):
                scan.last_cell = last[1].decode()
            scan.has_merged_cells |= b"mergeCell" in piece
            has_formulas = b"<f" in piece or b":f" in piece
            for formula in _FORMULA.finditer(piece) if has_formulas else ():
                result = formula["result"].strip()
                if not result and b'tr"' not in formula["attributes"]:  # A string may be empty.
                    scan.uncomputed.append(formula["cell"].decode())
                elif result == b"0" and is_stale:
                    scan.zeros.append(formula["cell"].decode())
                else:
                    scan.has_results = True
    return scan


def cell_position(address: str) -> tuple[int, int]:
    """Return the indices of a cell's row and column.

    Example:
        >>> cell_position("AB7")
        (6, 27)
    """
    letters = address.rstrip(digits)
    column = 0
    for letter in letters:
        column = len(ascii_uppercase) * column + ascii_uppercase.index(letter) + 1
    return int(address.removeprefix(letters)) - 1, column - 1


def _find_sheet(archive: ZipFile, name: str) -> tuple[str, bool]:
    """Return a sheet's file in the archive, and whether the workbook asks to be computed."""
    members = {member.replace("\\", "/").lower(): member for member in archive.namelist()}

    def parse(member: PurePosixPath) -> ElementTree.Element:
        return ElementTree.fromstring(archive.read(members[str(member).lower().lstrip("/")]))

    links = parse(PurePosixPath("_rels/.rels"))
    (file,) = (x.attrib["Target"] for x in links if x.attrib["Type"].endswith("/officeDocument"))
    book = PurePosixPath(file)
    workbook = parse(book)
    sheet = next(x for x in workbook.iterfind("{*}sheets/{*}sheet") if x.get("name") == name)
    key = next(value for key, value in sheet.items() if key.endswith("}id"))
    targets = {
        x.get("Id"): x.attrib["Target"] for x in parse(book.parent / f"_rels/{book.name}.rels")
    }
    settings = workbook.iterfind("{*}calcPr")
    is_stale = any(x.get("fullCalcOnLoad") in ("1", "true") for x in settings)
    return members[str(book.parent / targets[key]).lower().lstrip("/")], is_stale


def _read_pieces(archive: ZipFile, member: str) -> Iterator[bytes]:
    """Yield a sheet's XML in pieces that divide no row."""
    rest = b""
    with archive.open(member) as file:
        while piece := file.read(max(_PIECE_BYTES, len(rest))):
            rows, _, rest = (rest + piece).rpartition(b"row>")
            yield rows
    yield rest
