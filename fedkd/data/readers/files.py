"""Reads the wanted columns of a split from csv, tsv, jsonl, parquet, npz or saved data sets."""

from __future__ import annotations

import csv
import json
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from fedkd.data.readers.tables import NPZ_SUFFIX, ColumnNames, RawTable, to_python_values
from fedkd.data.vectors import read_vectors
from fedkd.errors import DataError, closest, expected

_MARKS = {  # what a file is that begins so, and what to try
    b"\x1f\x8b": ("packed", "unpacking it"),
    b"pk\x03\x04": ("an Excel workbook or packed", "saving it as CSV UTF-8, or unpacking it"),
    b"\xd0\xcf\x11\xe0": ("an Excel workbook", "saving it as CSV UTF-8"),
    b"par1": ("a parquet file", "a name that ends in .parquet"),
    b"version https://git-lfs": ("what Git LFS leaves in its place", "`git lfs pull`"),
    b"<!doctype html": ("a web page", "the address of the file itself"),
    b"<html": ("a web page", "the address of the file itself"),
}
_OWN_MARKS = {".parquet": (b"par1", "a parquet file"), NPZ_SUFFIX: (b"pk\x03\x04", "an npz file")}
_EXCEL = re.compile(r'"?sep=(.)"?\s*')
_LONGEST_FIELD = 2**31 - 1


def read_files(paths: Sequence[Path], origin: str, columns: ColumnNames) -> RawTable:
    """Read the files that hold a split, one after the other; nothing is left on the disk.

    Args:
        paths: csv, tsv, jsonl, parquet or npz files, or folders that ``save_to_disk`` wrote.
        origin: what messages call them, so that none says where a machine keeps its data.
        columns: which columns to read.

    Raises:
        DataError: a file is missing or unreadable, or lacks a wanted column.
    """
    first, *others = [_read_file(path, origin, columns) for path in paths]
    if not others:
        return first
    values = {key: list(column) for key, column in first.values.items()}
    broken = dict(first.row_errors)
    for other in others:
        start = len(values["text"])
        broken |= {start + row: fault for row, fault in other.row_errors.items()}
        for key in values:
            values[key] += other.values.get(key, [None] * len(other.values["text"]))
    return RawTable(first.columns, values, broken, first.classes)


def read_dataset(dataset: Any, origin: str, columns: ColumnNames) -> RawTable:
    """Return the wanted columns of a ``datasets.Dataset``."""
    return _read_arrow(
        dataset.features.arrow_schema,
        lambda names: dataset.select_columns(names).with_format("arrow")[:],
        origin,
        columns,
    )


@contextmanager
def quiet_datasets() -> Iterator[None]:
    """Hide the progress bars of `datasets` inside the ``with`` block."""
    import datasets  # noqa: PLC0415  # takes seconds

    hidden = datasets.are_progress_bars_disabled()
    datasets.disable_progress_bars()
    try:
        yield
    finally:
        if not hidden:
            datasets.enable_progress_bars()


def _read_file(path: Path, origin: str, columns: ColumnNames) -> RawTable:
    if not path.exists():
        raise DataError(expected("data file", origin, "exist", "another path or file name"))
    suffix = path.suffix.lower()
    if path.is_file():
        _check_kind(path, origin)
    if suffix == NPZ_SUFFIX:
        return read_vectors(path, origin, columns)
    try:
        if path.is_dir():
            return _read_saved(path, origin, columns)
        if suffix == ".parquet":
            file = pq.ParquetFile(path)
            return _read_arrow(file.schema_arrow, file.read, origin, columns)
        read = _read_json_lines if suffix == ".jsonl" else _read_csv
        with path.open(encoding=_encoding(path), newline="") as lines:
            return read(lines, origin, columns)
    except UnicodeDecodeError as error:
        relation = f"be UTF-8 (line {_first_undecodable_line(path)} is not)"
        remedy = "saving it as UTF-8 (in Excel: CSV UTF-8)"
        raise DataError(expected("data file", origin, relation, remedy)) from error
    except (OSError, ValueError, csv.Error, pa.ArrowException) as error:
        relation = f"be readable ({' '.join(str(error).split())[:300]})"
        raise DataError(expected("data file", origin, relation, "writing it anew")) from error


def _check_kind(path: Path, origin: str) -> None:
    """Raise :class:`DataError` for a file that is something else than its name says."""
    with path.open("rb") as file:
        start = file.read(max(map(len, _MARKS))).lower()
    own, due = _OWN_MARKS.get(path.suffix.lower(), (None, "text"))
    for mark, (kind, remedy) in _MARKS.items():
        if start.startswith(mark) and mark != own:
            raise DataError(expected("data file", origin, f"be {due}, not {kind}", remedy))


def _encoding(path: Path) -> str:
    """Return the encoding by a file's first bytes: Excel's "Unicode text" is no UTF-8."""
    with path.open("rb") as file:
        return json.detect_encoding(file.read(4))


def _read_saved(path: Path, origin: str, columns: ColumnNames) -> RawTable:
    import datasets  # noqa: PLC0415  # takes seconds

    with quiet_datasets():
        return read_dataset(datasets.Dataset.load_from_disk(str(path)), origin, columns)


def _read_arrow(
    schema: pa.Schema, read: Callable[[list[str]], pa.Table], origin: str, columns: ColumnNames
) -> RawTable:
    """Read columns by name, and the label names that `datasets` declares (ClassLabel)."""
    names = {key: schema.names[at] for key, at in columns.find(schema.names, origin).items()}
    table = read(list(dict.fromkeys(names.values())))
    values = {key: _python_values(table.column(name)) for key, name in names.items()}
    classes = _class_names(schema.metadata or {}, names.get("label"))
    return RawTable(tuple(schema.names), values, classes=classes)


def _python_values(column: pa.ChunkedArray) -> list[Any]:
    is_short = pa.types.is_floating(column.type) and column.type != pa.float64()
    return to_python_values(column.to_numpy()) if is_short else list(column.to_pylist())


def _class_names(metadata: Mapping[bytes, bytes], column: str | None) -> tuple[str, ...] | None:
    """Return the names that `datasets` has written down for a column of class numbers."""
    try:
        feature = json.loads(metadata[b"huggingface"])["info"]["features"][column]
        return tuple(map(str, feature["names"])) if feature["_type"] == "ClassLabel" else None
    except (KeyError, TypeError, ValueError):
        return None


def _read_csv(lines: Iterator[str], origin: str, columns: ColumnNames) -> RawTable:
    """Read a header and its rows; a row may lack its last fields, or have empty ones too many."""
    header = next((line for line in lines if line.strip()), "")
    excel = _EXCEL.fullmatch(header)
    if excel:
        header = next(lines, "")
    if not header.strip():
        raise ValueError("the file is empty")
    delimiter = columns.delimiter or (excel[1] if excel else _find_delimiter(header, columns))
    csv.field_size_limit(_LONGEST_FIELD)  # texts may be longer than the usual 131,072 characters
    rows = _split_rows(chain([header], lines), delimiter)
    names = [name.strip() for name in next(rows)]
    positions = _find_columns(names, origin, columns)
    values: dict[str, list[str | None]] = {key: [] for key in positions}
    broken: dict[int, str] = {}
    number, heading = 0, [_plain(name) for name in names]
    try:
        for row in rows:
            if not any(map(str.strip, row)):
                continue
            if any(row[len(names) :]):
                broken[number] = f"{len(row)} fields instead of {len(names)}"
            elif _repeats(heading, row):
                broken[number] = "the columns' names again"
            for key, position in positions.items():
                values[key].append(row[position] if position < len(row) else None)
            number += 1
    except csv.Error as error:
        raise ValueError(f"a quote in row {number + 1} is never closed") from error
    return RawTable(tuple(names), values, broken)


def _plain(name: str) -> str:
    return name.strip("\ufeff \t").lower()


def _repeats(heading: Sequence[str], row: Sequence[str]) -> bool:
    """Return whether a row holds the names of the columns, as where files were joined.

    Raises ``ValueError`` where they stand in another order, which holds for the rows below too.
    """
    if len(heading) < 2 or _plain(row[0]) not in heading:
        return False
    cells = [_plain(cell) for cell in row]
    if cells != heading and sorted(cells) == sorted(heading):
        raise ValueError(f"another file begins at its line {','.join(row)!r}, in other columns")
    return cells == heading


def _find_columns(names: Sequence[str], origin: str, columns: ColumnNames) -> dict[str, int]:
    """Return the position of each wanted column; whoever has no header is told to write one."""
    try:
        return columns.find(names, origin)
    except DataError as error:
        marks = re.sub(r"[\w\s]", "", names[0]) if len(names) == 1 else ""
        if marks and all(column in names[0] for column in columns.required):
            relation = "separate the columns of a csv file that has one"
            raise DataError(
                expected("data.delimiter", columns.delimiter, relation, repr(marks[0]))
            ) from error
        if any(closest(column, names) for column in columns.required):
            raise
        line = ",".join(sorted(columns.required))
        hint = f"If its first line is a row already, put the columns' names above, as in {line}"
        error.add_hint(f"{hint}.")
        raise


def _split_rows(lines: Iterator[str], delimiter: str) -> Iterator[list[str]]:
    """Yield the fields of every row; one in quotes may hold line ends.

    Many tools write texts as they stand, and a quote that begins one would swallow the rows up to
    the next quote. Where it turns out to be part of a text, its line is read for itself.

    Raises ``csv.Error`` for a quote that is never closed, unless tabs separate the columns: few
    such files have quotes that mean anything.
    """
    form: Any = {"delimiter": delimiter, "skipinitialspace": delimiter != " "}
    waiting: deque[str] = deque()  # lines that were read too early
    taken: list[str] = []  # lines of the row that is being read

    def feed() -> Iterator[str]:
        while (line := waiting.popleft() if waiting else next(lines, None)) is not None:
            taken.append(line)
            yield line

    rows = csv.reader(feed(), strict=True, **form)
    marks = 0  # between the columns of the header
    while True:
        taken.clear()
        try:
            row = next(rows, None)
        except csv.Error as error:
            is_open = "end of data" in str(error)
            if is_open and delimiter != "\t":
                raise
            row = [] if is_open or len(taken) > 1 else next(csv.reader(taken, **form))
            rows = csv.reader(feed(), strict=True, **form)
        if row is None:
            return
        if not row or (delimiter == "\t" and _holds_rows(row, taken, marks)):
            first, *others = taken
            waiting.extendleft(reversed(others))
            row = first.rstrip("\r\n").split(delimiter)
        marks = marks or len(row) - 1
        yield row


def _holds_rows(row: Sequence[str], lines: Sequence[str], marks: int) -> bool:
    """Return whether a row of several lines swallowed whole rows, between two quotes of texts.

    Then most of its lines have as many tabs as the header. A text with lines and tabs has not.
    """
    whole = sum(line.count("\t") == marks for line in lines)
    return len(lines) > 1 and any("\t" in part for part in row) and 2 * whole > len(lines)


def _find_delimiter(header: str, columns: ColumnNames) -> str:
    """Return the delimiter that separates the wanted columns, or else the most columns."""
    names = {
        mark: next(csv.reader([header], delimiter=mark, skipinitialspace=True)) for mark in ",\t;|"
    }
    for mark, found in names.items():
        if columns.required <= set(map(str.strip, found)):
            return mark
    return max(names, key=lambda mark: len(names[mark]))


def _read_json_lines(lines: Iterator[str], origin: str, columns: ColumnNames) -> RawTable:
    """Read an object a line, or one list of objects."""
    filled = [line for line in lines if line.strip()]
    if filled and filled[0].lstrip().startswith("["):
        records = json.loads("".join(filled))
    else:
        records = [_parse_record(line) for line in filled]
    names = list(dict.fromkeys(key for record in records if record for key in record))
    if not names:
        raise ValueError("no line is a JSON object")
    if len(records) == 1 and all(isinstance(v, dict | list) for v in records[0].values()):
        raise ValueError(
            "it holds columns where each line should be a row, as pandas writes them with "
            "to_json(file, orient='records', lines=True)"
        )
    values = {
        key: [record and record.get(names[at]) for record in records]
        for key, at in columns.find(names, origin).items()
    }
    broken = {row: "no JSON object" for row, record in enumerate(records) if not record}
    return RawTable(tuple(names), values, broken)


def _parse_record(line: str) -> dict[str, Any] | None:
    """Return the object of a line, None for anything else and for halves of characters."""
    try:
        record = json.loads(line)
        if "\\ud" in line.lower():
            json.dumps(record, ensure_ascii=False).encode()
    except ValueError:
        return None
    return record if isinstance(record, dict) else None


def _first_undecodable_line(path: Path) -> int:
    with path.open("rb") as lines:
        for number, line in enumerate(lines, start=1):
            try:
                line.decode()
            except UnicodeDecodeError:
                return number
    return 0
