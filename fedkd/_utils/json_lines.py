"""Reading and writing of JSON Lines."""

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from fedkd._utils.file_access import is_file
from fedkd._utils.files import atomic_open, make_parent, write_and_sync

_BLOCK_BYTES = 2**16
ROW_CHUNK_SIZE = 1000  # lines parsed per json.loads call


def append_jsonl(path: Path, record: Mapping[str, Any]) -> None:
    """Append a record to a JSON Lines file, first terminating any line truncated by a crash."""
    make_parent(path)
    line = json.dumps(dict(record), ensure_ascii=False).encode() + b"\n"
    with path.open("ab+") as file:
        if file.tell():
            file.seek(-1, os.SEEK_END)
            if file.read(1) != b"\n":
                line = b"\n" + line
        file.write(line)


def read_jsonl(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the records of a JSON Lines file, if it exists, skipping truncated lines."""
    if not path.is_file():
        return
    with path.open(encoding="utf-8", errors="replace") as file:  # A line may end mid-character.
        for line in file:
            try:
                yield json.loads(line)
            except json.JSONDecodeError:
                continue


def write_rows(path: Path, columns: Mapping[str, Sequence[Any]]) -> None:
    """Write columns of equal length as JSON Lines, one row per line."""
    encode = json.JSONEncoder(ensure_ascii=False).encode
    fields = (encode(name).replace("%", "%%") + ": %s" for name in columns)
    template = "{" + ", ".join(fields) + "}\n"
    # For an integer, `encode` would set up a whole encoder.
    texts = (map(str if {*map(type, c)} == {int} else encode, c) for c in columns.values())
    lines = map(template.__mod__, zip(*texts, strict=True))
    with atomic_open(path) as file:
        while chunk := "".join(islice(lines, ROW_CHUNK_SIZE)):
            file.write(chunk.encode())
        write_and_sync(file, b"")


def count_rows(path: Path) -> int:
    """Count the rows of a JSON Lines file without parsing them."""
    count = 0
    is_terminated = True
    with path.open("rb", buffering=0) as file:
        while block := file.read(_BLOCK_BYTES):
            count += block.count(b"\n")
            is_terminated = block.endswith(b"\n")
    return count if is_terminated else count + 1


def read_rows(path: Path, *, missing_ok: bool = False) -> dict[str, list[Any]]:
    """Read the columns written by :func:`write_rows`.

    The result is empty if the file is empty, or if it is missing and ``missing_ok`` is set.
    """
    if missing_ok and not is_file(path):
        return {}
    with path.open(encoding="utf-8") as file:
        return parse_rows(file)


def parse_rows(file: Iterator[str]) -> dict[str, list[Any]]:
    """Like :func:`read_rows`, for the lines of a file."""
    columns: dict[str, list[Any]] = {}
    while lines := list(islice(file, ROW_CHUNK_SIZE)):
        for row in json.loads(f"[{','.join(lines)}]"):
            for key, value in row.items():
                columns.setdefault(key, []).append(value)
    return columns
