"""Columnar reading of tables with Arrow. The cells equal those of the tolerant readers."""

import codecs
import math
import re
from collections.abc import Callable, Sequence

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from fedkd.columns.cells import ArrowCells

_DELIMITERS = ("\t", ";", ",", "|")
_LINE_END = re.compile(rb"\r\n?|\n")
_BLOCK_BYTES = 2**22
_NUM_PROBES = 100  # rows, to find the columns with the fewest distinct cells


def read_regular_csv(
    data: bytes,
    names: Sequence[str],
    delimiter: str,
    *,
    header_line: int = 0,
    has_row_names: bool = False,
    keeps_spaces: bool = False,
) -> list[ArrowCells] | None:
    """Split a CSV file into columns of strings, or return None if it needs the tolerant reader.

    Args:
        data: The file, which is regular if it is UTF-8 without ragged rows or stray quotes.
        names: The stripped fields of its header.
        delimiter: The character between fields.
        header_line: The number of lines above the header.
        has_row_names: Whether the header lacks the first of ``names``, which is empty.
        keeps_spaces: Whether the cells keep their leading spaces.
    """
    data = data.removeprefix(codecs.BOM_UTF8)
    if header_line:
        data = _LINE_END.split(data, header_line)[-1]
    if has_row_names:
        data = delimiter.encode() + data
    has_quotes = b'"' in data
    if delimiter not in _DELIMITERS or b"\0" in data:
        return None
    if has_quotes and not _has_regular_quotes(data, delimiter):
        return None
    keys = list(map(str, range(len(names))))  # Names may repeat.
    try:
        table = pyarrow.csv.read_csv(
            pa.py_buffer(data),
            pyarrow.csv.ReadOptions(column_names=keys, use_threads=False, block_size=_BLOCK_BYTES),
            pyarrow.csv.ParseOptions(delimiter=delimiter, newlines_in_values=has_quotes),
            pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(keys, pa.large_string())),
        )
    except pa.ArrowInvalid:
        return None
    if len(table) < 2 or [column[0].as_py().strip() for column in table.columns] != list(names):
        return None
    columns = table[1:].columns
    if b" " in data and not keeps_spaces:
        columns = [pc.ascii_ltrim(column, " ") for column in columns]
    return list(map(ArrowCells, columns))


def _has_regular_quotes(data: bytes, delimiter: str) -> bool:
    """Check that quotes only enclose whole fields, which Arrow and ``csv`` then read alike."""
    breaks = r"\r\n" if delimiter == "\t" else r"\r"  # In TSV files, they suggest a stray quote.
    quoted = rf'"(([^" {breaks}]|"")([^"{breaks}]|"")*)?"'  # Leading spaces would be trimmed.
    field = rf'({quoted}|[^"\r\n{delimiter}]*)'
    pattern = rf"^{field}([\r\n{delimiter}]{field})*$"
    checked = data[: data.rfind(b'"') + 2]  # Often, only the header has quotes.
    return bool(pc.match_substring_regex(pa.scalar(checked, pa.large_binary()), pattern).as_py())


def has_row_of(columns: Sequence[ArrowCells], condition: Callable[[str], bool]) -> bool:
    """Return whether all cells of some row meet a condition. Usually one column rules that out."""
    first, *others = sorted(columns, key=lambda cells: len(cells.array[:_NUM_PROBES].unique()))
    (rows,) = first.coded.apply(condition, bool).nonzero()
    for cells in others:
        if not len(rows):
            break
        rows = rows[cells.select(rows).coded.apply(condition, bool)]
    return bool(len(rows))


def scalar_cells(column: pa.ChunkedArray) -> ArrowCells | None:
    """Wrap a column of numbers, strings, booleans or dates, or return None for other types."""
    if pa.types.is_dictionary(column.type):  # Its dictionary may have values that no row has.
        column = column.cast(column.type.value_type)
    kind = column.type
    if pa.types.is_float32(kind):  # keeps 0.1 from becoming 0.10000000149
        return ArrowCells(column.cast(pa.large_string()).cast(pa.float64()).fill_null(math.nan))
    if kind in (pa.string(), pa.large_string()):
        column.validate(full=True)  # Invalid UTF-8 must fail while the file is being read.
        return ArrowCells(column.cast(pa.large_string()))
    if pa.types.is_date(kind) or pa.types.is_timestamp(kind):
        pc.min_max(column).as_py()  # Unknown time zones and years beyond 9999 must fail now too.
        return ArrowCells(column)
    is_number = pa.types.is_integer(kind) or kind in (pa.float64(), pa.bool_())
    return ArrowCells(column) if is_number else None


def string_cells(cells: Sequence[str | None]) -> ArrowCells:
    """Pack the cells that the tolerant CSV reader returns."""
    return ArrowCells(pa.chunked_array([cells], pa.large_string()))
