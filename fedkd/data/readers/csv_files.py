"""Reader for CSV and TSV files as people and their tools write them."""

import csv
import math
import re
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, dropwhile, islice
from pathlib import Path
from typing import Any

from fedkd.data.readers.arrow import has_row_of, read_regular_csv, string_cells
from fedkd.data.readers.headers import NUM_PROBED_RECORDS, find_header, has_row_names, is_filled
from fedkd.data.readers.limits import MAX_ROW_LENGTH
from fedkd.data.readers.rows import find_columns, normalize_heading, read_rows
from fedkd.data.readers.tables import AllColumns, ColumnNames, RawTable
from fedkd.errors import DataError

_DELIMITERS = "\t;,|"  # On a tie, commas are more likely part of a value.
_EXCEL_SEP_LINE = re.compile(r'"?sep=(.)"?\s*')
_SPACED_NAMES = re.compile(r'"[^"]*+"( "[^"]*+")++\s*')  # the default of R's `write.table`
_LINE_END = re.compile(r"\r\n?|\n")
_MAX_FIELD_SIZE = 2**31 - 1
_MANY_COLUMNS = 1000
_SHORT_COLUMN_BYTES = 1000
_LONG_LINE = 10_000  # characters
_NUM_PROBED_LONG_LINES = 4
_NUM_PROBED_COMMENTS = 10_000


@dataclass(frozen=True)
class _Layout:
    """How a CSV file is split.

    Attributes:
        delimiter: The character between fields.
        header: The fields of the header.
        header_index: The number of records above the header.
        header_line: The number of lines above it.
        has_row_names: Whether each row has a first field without a heading.
        is_escaped: Whether a cell is unlikely to hold a stray delimiter, as with tabs or quotes.
    """

    delimiter: str
    header: list[str]
    header_index: int
    header_line: int
    has_row_names: bool
    is_escaped: bool


def read_csv(path: Path, lines: Iterator[str], origin: str, columns: ColumnNames) -> RawTable:
    """Read the rows below the header, with Arrow if they are regular."""
    layout, rows = _split_file(lines, columns)
    header = ["", *layout.header] if layout.has_row_names else layout.header
    _check_delimiter(header, origin, columns)
    positions = find_columns(header, origin, columns)
    is_table = columns.input_type == "table"
    # Under DP, one irregular row must not decide how long all others take.
    if is_table and columns.infer_labels and not _is_short_and_wide(path, len(header)):
        cells = read_regular_csv(
            path.read_bytes(),
            list(map(str.strip, header)),
            layout.delimiter,
            header_line=layout.header_line,
            has_row_names=layout.has_row_names,
            keeps_spaces=columns.keeps_spaces,
        )
        skipped = {"", *map(normalize_heading, header)}
        if cells and not has_row_of(cells, lambda cell: normalize_heading(cell) in skipped):
            values = {key: cells[index] for key, index in positions.items()}
            return RawTable(tuple(columns.name(header)), values)
    rows = islice(rows, layout.header_index + 1, None)
    if is_table and not columns.infer_labels and layout.is_escaped:  # Each row decides alone.
        rows = (row[1:] if len(row) == len(header) + 1 and row[-1] else row for row in rows)
    return read_rows(rows, header, positions, columns, string_cells if is_table else tuple)


def read_grid(lines: Iterator[str]) -> list[list[str]]:
    """Return all rows that are not blank, whether or not the first is a header."""
    _, rows = _split_file(lines, AllColumns())
    return list(filter(is_filled, rows))


def _is_short_and_wide(path: Path, num_columns: int) -> bool:
    """Return whether the 10 kB that Arrow's reader takes per column would outweigh the data."""
    return num_columns > _MANY_COLUMNS and path.stat().st_size < _SHORT_COLUMN_BYTES * num_columns


def _split_file(lines: Iterator[str], columns: ColumnNames) -> tuple[_Layout, Iterator[list[str]]]:
    """Return the layout, and all records, including the header and those above it."""
    # A text may exceed the default of 131,072 characters, and so may a header that is not split.
    csv.field_size_limit(_MAX_FIELD_SIZE)
    max_length = MAX_ROW_LENGTH if columns.infer_labels else math.inf
    start = _read_start(lines)
    first = next((index for index, line in enumerate(start) if line.strip()), 0)
    excel = _EXCEL_SEP_LINE.fullmatch(start[first]) if start else None
    if excel:
        start[first] = "\n"
    if not is_filled(start):
        raise ValueError("the file is empty")
    delimiters = columns.delimiter or (excel[1] if excel else _find_delimiters(start))
    splits = {delimiter: _probe(start, delimiter, max_length) for delimiter in delimiters}
    if not any(splits.values()):  # Parsing it again raises the cause.
        next(_split_rows(chain(start, lines), delimiters[0], max_length))
        raise ValueError(f"its first row spans more than {NUM_PROBED_RECORDS} lines")
    delimiter, index = find_header(
        {d: records for d, records in splits.items() if records}, columns
    )
    above, (header, *below) = splits[delimiter][:index], splits[delimiter][index:]
    header_line = index + sum(len(_LINE_END.findall(cell)) for cell in chain(*above))
    is_quoted = header_line < len(start) and start[header_line].startswith('"')
    is_escaped = is_quoted or delimiter == "\t"
    are_named = columns.infer_labels and has_row_names(header, below, is_escaped=is_escaped)
    split = partial(_split_rows, keeps_spaces=columns.keeps_spaces)
    rows = split(chain(start, lines), delimiter, max_length, len(header) - 1)
    top = list(islice(rows, index + 1)) if columns.keeps_spaces else []
    header = top[-1] if top and len(top[-1]) == len(header) else header
    return _Layout(delimiter, header, index, header_line, are_named, is_escaped), chain(top, rows)


def _read_start(lines: Iterator[str]) -> list[str]:
    """Take enough lines to see the header and some rows, but few if they are long."""
    start = []
    num_rows = 0
    num_long = 0
    for line in islice(lines, _NUM_PROBED_COMMENTS):
        start.append(line)
        num_rows += bool(num_rows or (line.strip() and not line.startswith("#")))
        num_long += len(line) > _LONG_LINE
        if num_rows == NUM_PROBED_RECORDS or num_long == _NUM_PROBED_LONG_LINES:
            break
    return start


def _find_delimiters(start: Sequence[str]) -> str:
    """Return the delimiters that are worth trying. A tab also stands for a single column."""
    found = [d for d in _DELIMITERS if d == "\t" or any(d in line for line in start)]
    names = dropwhile(lambda line: not line.startswith('"'), start)
    return "".join(found) + (" " if _SPACED_NAMES.fullmatch(next(names, "")) else "")


def _probe(start: Sequence[str], delimiter: str, max_length: float) -> list[list[str]]:
    """Split the first lines. The last record may be cut off, and is then left out."""
    records: list[list[str]] = []
    with suppress(csv.Error):
        for record in _split_rows(iter(start), delimiter, max_length):
            records.append(record)  # `extend` need not keep them after an error
    return records


def _check_delimiter(header: Sequence[str], origin: str, columns: ColumnNames) -> None:
    """Raise :class:`DataError` if the only heading consists of the names of several columns."""
    name, *others = header
    if others or not columns.required or columns.is_header(header):
        return
    punctuation = re.search(r"[^\w\s]", name)
    if punctuation and all(column in name for column in columns.required):
        message = f"{origin} was parsed as a single column. Set $key to {punctuation[0]!r}."
        raise DataError(message, key="data.delimiter", value=columns.delimiter)


def _split_rows(
    lines: Iterator[str],
    delimiter: str,
    max_length: float,
    num_delimiters: int = 0,
    *,
    keeps_spaces: bool = False,
) -> Iterator[list[str]]:
    """Yield the fields of each row. Quoted fields may span several lines.

    Many tools do not escape quotes, so a text that starts with one would absorb all rows up to the
    next quote. If that is detected, the line is split again without quote handling.

    Args:
        lines: The lines, with their ends.
        delimiter: The character between fields.
        max_length: The limit on the characters of a row.
        num_delimiters: Their number in the header. By default, in the first row that has any.
        keeps_spaces: Whether a field keeps its leading spaces.

    Raises:
        csv.Error: For an unclosed quote, except in TSV files, which rarely use quoting.
        ValueError: If a line is too long.
    """
    dialect: Any = {
        "delimiter": delimiter,
        "skipinitialspace": delimiter != " " and not keeps_spaces,
    }
    pending: deque[str] = deque()  # lines to parse again
    consumed: list[str] = []  # lines of the current row

    def feed() -> Iterator[str]:
        length = 0
        while True:
            line = pending.popleft() if pending else next(lines, None)
            if line is None:
                break
            length = length + len(line) if consumed else len(line)
            if length > max_length:
                if not consumed:
                    raise ValueError(f"a row exceeds the limit of {MAX_ROW_LENGTH:,} characters")
                pending.appendleft(line)
                break
            consumed.append(line)
            yield line

    rows = csv.reader(feed(), strict=True, **dialect)
    while True:
        consumed.clear()
        try:
            row = next(rows, None)
        except csv.Error as error:
            is_open = "end of data" in str(error)
            if is_open and delimiter != "\t":
                limit = f" within the limit of {MAX_ROW_LENGTH:,} characters" if pending else ""
                raise csv.Error(f"a quote is never closed{limit}") from error
            row = [] if is_open or len(consumed) > 1 else next(csv.reader(consumed, **dialect))
            rows = csv.reader(feed(), strict=True, **dialect)
        if row is None:
            return
        if not row or (delimiter == "\t" and _spans_multiple_rows(row, consumed, num_delimiters)):
            first, *others = consumed
            pending.extendleft(reversed(others))
            row = first.rstrip("\r\n").split(delimiter)
        num_delimiters = num_delimiters or len(row) - 1
        yield row


def _spans_multiple_rows(row: Sequence[str], lines: Sequence[str], num_tabs: int) -> bool:
    """Detect TSV rows merged by stray quotes: most lines have as many tabs as the header."""
    num_complete = sum(line.count("\t") == num_tabs for line in lines)
    return len(lines) > 1 and any("\t" in part for part in row) and 2 * num_complete > len(lines)
