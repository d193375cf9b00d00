"""What calamine does not tell about a sheet: its extent, and the formulas without a result.

calamine loads a sheet as a full rectangle, and aborts the process if that does not fit into memory.
So the sheet's XML is parsed first, in constant memory. The size that it declares may be wrong, and
its cells need not have addresses.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path, PurePosixPath
from string import ascii_uppercase, digits
from xml.etree import ElementTree
from xml.parsers import expat
from zipfile import ZipFile

_PIECE_BYTES = 2**22
_FORMULA = re.compile(
    rb' r="(?P<cell>[A-Z]{1,3}\d+)"(?P<attributes>[^>]*+)>\s*+'
    rb"<(?:\w+:)?f\b(?:[^>]*/>|[^>]*>[^<]*</[^>]*>)\s*+(?:<(?:\w+:)?v>)?(?P<result>[^<]*)"
)


@dataclass
class SheetScan:
    """The extent and the formulas of a sheet. Cells are named by addresses such as "B7".

    Attributes:
        height: The number of rows up to the last with any content, even a space.
        width: Likewise for the columns.
        num_cells: The number of cells with any content.
        uncomputed: The formulas without a result.
        zeros: The formulas with the result 0, if the workbook asks to be computed when it is
            opened. That is XlsxWriter's placeholder.
        has_results: Whether any formula has another result.
        has_merged_cells: Whether there may be merged cells, for which calamine takes another pass.
    """

    height: int = 0
    width: int = 0
    num_cells: int = 0
    uncomputed: list[str] = field(default_factory=list)
    zeros: list[str] = field(default_factory=list)
    has_results: bool = False
    has_merged_cells: bool = False


def scan_sheet(path: Path, name: str) -> SheetScan:
    """Search the sheet called ``name``, in a workbook that calamine can open."""
    scan = SheetScan()
    parser = expat.ParserCreate()
    parser.StartElementHandler = _measure(scan)
    with ZipFile(path) as archive:
        member, is_stale = _find_sheet(archive, name)
        for piece in _read_pieces(archive, member):
            parser.Parse(piece)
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


def _measure(scan: SheetScan) -> Callable[[str, dict[str, str]], None]:
    """Return a handler of start tags that places cells as calamine does, and extends ``scan``."""
    row = cell_row = column = 0  # They count from 1.
    is_open = False  # Whether the last cell may still get content. An empty one can have a style.

    def start(tag: str, attributes: dict[str, str]) -> None:
        nonlocal row, cell_row, column, is_open
        tag = tag.rpartition(":")[2] if ":" in tag else tag
        if tag == "c":
            is_open = True
            if address := attributes.get("r"):
                letters = address.rstrip(digits)
                cell_row = int(address[len(letters) :])
                column = _column_number(letters)
            else:
                cell_row = row
                column += 1
        elif is_open and tag in ("v", "is", "f"):
            is_open = False
            scan.num_cells += 1
            scan.height = max(scan.height, cell_row)
            scan.width = max(scan.width, column)
        elif tag == "row":
            row = int(attributes.get("r", row + 1))
            column = 0
        elif tag == "extLst":  # Its formulas belong to no cell.
            is_open = False

    return start


@lru_cache(maxsize=2**14)  # A sheet has at most this many columns.
def _column_number(letters: str) -> int:
    number = 0
    for letter in letters.upper():
        number = len(ascii_uppercase) * number + ascii_uppercase.index(letter) + 1
    return number


def cell_address(row: int, column: int) -> str:
    """Invert :func:`cell_position`."""
    letters = ""
    while column >= 0:
        column, index = divmod(column, len(ascii_uppercase))
        letters = ascii_uppercase[index] + letters
        column -= 1
    return f"{letters}{row + 1}"


def cell_position(address: str) -> tuple[int, int]:
    """Return the indices of a cell's row and column.

    Example:
        >>> cell_position("AB7")
        (6, 27)
    """
    letters = address.rstrip(digits)
    return int(address.removeprefix(letters)) - 1, _column_number(letters) - 1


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
            rows, end, rest = (rest + piece).rpartition(b"row>")
            yield rows + end
    yield rest
