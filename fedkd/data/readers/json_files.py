"""Reader for JSON and JSON Lines, including the exports of annotation tools."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fedkd._utils.nesting import NestingError, parse_json
from fedkd.data.readers.exports import flatten_task
from fedkd.data.readers.rows import pack
from fedkd.data.readers.tables import ColumnNames, RawTable
from fedkd.errors import DataError


def read_json_records(
    path: Path, lines: Iterator[str], origin: str, columns: ColumnNames
) -> RawTable:
    """Read one JSON object per line, or a single JSON array of objects."""
    non_empty = [line for line in lines if line.strip()]
    if non_empty and non_empty[0].lstrip().startswith("["):
        records = parse_json("".join(non_empty))
    else:
        if path.suffix.lower() == ".json":
            _refuse_wrapped_records("".join(non_empty), origin)
        records = [_parse_record(line, is_alone=not columns.infer_labels) for line in non_empty]
    records = [flatten_task(r) if isinstance(r, dict) else None for r in records]
    names = list(dict.fromkeys(key for record in records if record for key in record))
    if not names:
        raise ValueError("no line is a JSON object")
    if len(records) == 1 and all(isinstance(v, dict | list) for v in records[0].values()):
        raise ValueError("it is column-oriented; use to_json(file, orient='records', lines=True)")
    values = {
        key: pack([(record or {}).get(names[index]) for record in records], columns)
        for key, index in columns.find(names, origin).items()
    }
    row_errors = {row: "no JSON object" for row, record in enumerate(records) if not record}
    return RawTable(tuple(columns.name(names)), values, row_errors)


def _refuse_wrapped_records(text: str, origin: str) -> None:
    """Refuse a response of an API, such as ``{"tickets": [...]}``, which is not one record."""
    wrapper = _parse_record(text) or {}
    for name, value in wrapper.items():
        if isinstance(value, list) and len(value) > len(wrapper) and isinstance(value[0], dict):
            message = "The file is one JSON object with records under $value, rather than a list."
            hint = f"Extract them with `pd.json_normalize(json.load(file)[{name!r}])`."
            raise DataError(message, value=name, file=origin, code="wrapped_records", hint=hint)


def _parse_record(line: str, *, is_alone: bool = True) -> dict[str, Any] | None:
    """Parse a JSON object, or return None for any other line or for unpaired surrogates.

    Raises ``NestingError``, unless the line ``is_alone``: it must then not affect any other.
    """
    try:
        record = parse_json(line)
        if "\\ud" in line.lower():
            json.dumps(record, ensure_ascii=False).encode()
    except ValueError as error:
        if isinstance(error, NestingError) and not is_alone:
            raise
        return None
    return record if isinstance(record, dict) else None
