"""Datasets in run directories and jobs.

A dataset is a JSON Lines file with one row per sample. Texts are stored in the rows. For other
types, the rows hold content keys, and the samples are in a memory-mapped ``.inputs`` file.
"""

import base64
import hashlib
import io
import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd._utils.file_access import is_file
from fedkd._utils.files import atomic_open
from fedkd._utils.json_lines import parse_rows, read_rows, write_rows
from fedkd._utils.mapped_files import MappedFile
from fedkd.cache.memory import SizedCache
from fedkd.columns.cells import Coded
from fedkd.columns.tagged import is_tagged
from fedkd.data.types import get_input_type
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.table import TableRows, parse_schema
from fedkd.data.types.text import Texts
from fedkd.errors import ArgumentError

INPUTS_SUFFIX = ".inputs"
_HEADER_SIZE = 64  # holds the type's name, and keeps the arrays after it aligned
_MIN_ARROW_BYTES = 2**16  # Python parses a smaller file before Arrow has started its reader.
_MIN_CACHED_BYTES = 2**20
_MAX_CACHED_BYTES = 2**27
_MAX_CACHED_TEXT_BYTES = 2**25  # The parsed rows take about as much again.
_TABLE_HEADER = b"coded table".ljust(_HEADER_SIZE)
_ARROW_TYPES = {bool: "bool", int: "int64", float: "float64", str: "string"}
_WORD = 8  # bytes of the header's length, and the alignment of the arrays


def write_dataset(
    path: Path,
    inputs: Inputs,
    keys: Sequence[str] | None = None,
    *,
    compact: bool = False,
    **columns: Sequence[Any],
) -> None:
    """Write a dataset for :func:`load_dataset`.

    Args:
        path: The file of rows. Inputs other than texts go into an ``.inputs`` file next to it.
        inputs: The samples.
        keys: One string per sample to store instead of its content key.
        compact: Whether to store a table in float32 if that changes no number. It is then copied
            when it is loaded, instead of being mapped into memory.
        **columns: Further columns, such as ``label``, with one value per sample.
    """
    is_text = type(inputs) is Texts and (not keys or tuple(keys) == inputs)
    if not is_text:
        with atomic_open(path.with_suffix(INPUTS_SUFFIX)) as file:
            if type(inputs) is TableRows:
                file.write(_TABLE_HEADER)
                _write_table(inputs, file, compact=compact)
            else:
                _write(inputs, file)
    write_rows(path, {"text" if is_text else "key": keys or inputs.content_keys(), **columns})


def load_dataset(path: Path, *, missing_ok: bool = False) -> dict[str, Any]:
    """Read the "inputs" and all other columns. With ``missing_ok``, a missing file has no rows."""
    rows = _read_annotations(path) or _read_texts(path, missing_ok=missing_ok)
    binary = path.with_suffix(INPUTS_SUFFIX)
    inputs: Inputs = Texts(rows.get("text", ()))
    if "key" in rows or (not rows and binary.is_file()):
        buffer = memoryview(MappedFile(binary))
        is_coded = buffer[:_HEADER_SIZE] == _TABLE_HEADER
        inputs = _read_table(buffer[_HEADER_SIZE:]) if is_coded else _parse(buffer)
    return {"inputs": inputs} | {name: rows[name] for name in rows if name not in ("text", "key")}


def _read_texts(path: Path, *, missing_ok: bool) -> dict[str, list[Any]]:
    """Call ``read_rows``, or reuse its result for a file with the same contents.

    A client loads its texts several times in every round. If it gets the same strings each time,
    the caches of their words and features need neither hash nor compare them.
    """
    if not is_file(path) or path.stat().st_size > _MAX_CACHED_TEXT_BYTES:
        return read_rows(path, missing_ok=missing_ok)
    rows, _ = _cached_rows(path.read_bytes())
    return {name: values.copy() for name, values in rows.items()}


def _parse_with_size(data: bytes) -> tuple[dict[str, list[Any]], int]:
    return parse_rows(io.TextIOWrapper(io.BytesIO(data), "utf-8")), len(data)


_cached_rows = SizedCache(_parse_with_size, lambda result: result[1], _MAX_CACHED_TEXT_BYTES)


def _read_annotations(path: Path) -> dict[str, Any] | None:
    """Read a large file of keys with Arrow, leaving the keys out. Return None for any other."""
    with suppress(OSError, ValueError), path.open("rb") as file:  # `read_rows` reports damage.
        first = dict(json.loads(file.readline()))
        types = {name: _ARROW_TYPES.get(type(value), "") for name, value in first.items()}
        stat = path.stat()
        if types.pop("key", None) and all(types.values()) and stat.st_size > _MIN_ARROW_BYTES:
            version = stat.st_ino, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_size
            # A small file can be rewritten within one tick of the file system's clock.
            parse = _cached_annotations if stat.st_size > _MIN_CACHED_BYTES else _parse_annotations
            table = parse(path.absolute(), tuple(types.items()), version)
            return {"key": []} | {n: table[n].to_numpy().tolist() for n in table.column_names}
    return None


def _parse_annotations(path: Path, types: Sequence[tuple[str, str]], version: object) -> Any:
    """Return an Arrow table of the columns with these types. ``version`` is only a cache key."""
    import pyarrow as pa  # noqa: PLC0415  # slow import
    import pyarrow.json  # noqa: PLC0415

    options = pyarrow.json.ParseOptions(pa.schema(types), unexpected_field_behavior="ignore")
    return pyarrow.json.read_json(path, pyarrow.json.ReadOptions(use_threads=False), options)


# A client loads its data twice in every round.
_cached_annotations = SizedCache(_parse_annotations, lambda table: table.nbytes, _MAX_CACHED_BYTES)


def read_keys(path: Path) -> list[str]:
    """Return a dataset's content keys without loading its samples."""
    rows = read_rows(path)
    return rows.get("key", rows.get("text", []))


def serialized_size(path: Path) -> int:
    """Return the number of bytes that it takes to send the samples of a stored dataset."""
    binary = path.with_suffix(INPUTS_SUFFIX)
    if not binary.is_file():
        return path.stat().st_size
    stored = memoryview(MappedFile(binary))
    if stored[:_HEADER_SIZE] != _TABLE_HEADER:
        return len(stored)
    buffer = io.BytesIO()
    _write(_read_table(stored[_HEADER_SIZE:]), buffer)
    return buffer.tell()


def encode_inputs(inputs: Inputs) -> Any:
    """Convert inputs to JSON: a list of texts, which an operator can read, or a base64 string."""
    if type(inputs) is Texts:
        return tuple(inputs)
    buffer = io.BytesIO()
    _write(inputs, buffer)
    return base64.b64encode(buffer.getbuffer()).decode()


def decode_inputs(value: Any) -> Inputs:
    """Invert :func:`encode_inputs`, raising ``ValueError`` if an untrusted value is malformed."""
    try:
        if isinstance(value, Inputs):
            return value
        if isinstance(value, list | tuple):
            return Texts.from_python(value, "inputs")
        inputs = _parse(memoryview(base64.b64decode(value, validate=True)))
        "".join(inputs.content_keys()).encode()  # Lazy types must fail here, not during a run.
        if not inputs.as_text() and inputs.invalid_samples():
            raise ValueError("unusable samples")
    except Exception as error:  # Each type's parser has its own exceptions.
        raise ArgumentError("The inputs are malformed.", code="malformed_inputs") from error
    return inputs


def _write(inputs: Inputs, file: Any) -> None:
    file.write(inputs.name.encode().ljust(_HEADER_SIZE))
    inputs.write(file)


def _parse(buffer: memoryview) -> Inputs:
    name = bytes(buffer[:_HEADER_SIZE]).decode().strip()
    kind = Embedded if name == Embedded.name else get_input_type(name)
    return kind.from_buffer(buffer[_HEADER_SIZE:])


def fingerprint(items: Iterable[str]) -> str:
    """Return the SHA-256 hash of a sequence of length-prefixed strings, or of content keys."""
    hasher = hashlib.sha256()
    keys = items.content_keys() if isinstance(items, Inputs) else items
    for item in keys:
        data = item.encode("utf-8")
        hasher.update(len(data).to_bytes(8, "big"))
        hasher.update(data)
    return hasher.hexdigest()


def _write_table(rows: TableRows, file: IO[bytes], *, compact: bool) -> None:
    """Write a JSON header with the rows' own categories, then the numbers, codes and row hashes.

    Jobs use :meth:`TableRows.write` instead. They are untrusted, and with codes a small one could
    stand for any amount of text.
    """
    strings = [cells.coded for cells in rows.strings]
    values = [cells.values.tolist() for cells in strings]
    fields = {"num_rows": len(rows), "values": values, **rows.schema}
    numbers: AnyArray = np.asarray(rows.numbers, "<f8")
    if compact:
        with np.errstate(over="ignore"):
            rounded = numbers.astype("<f4")
        if np.array_equal(rounded, numbers, equal_nan=True) and not is_tagged(numbers).any():
            fields["is_compact"] = True
            numbers = rounded
    header = json.dumps(fields).encode()
    header += b" " * (-len(header) % _WORD)
    file.write(len(header).to_bytes(_WORD, "little") + header)
    file.write(numbers.ravel("F").data)
    file.writelines(cells.codes.astype("<i4").data for cells in strings)
    file.write(rows.hashes.tobytes())


def _read_table(buffer: memoryview) -> TableRows:
    """Invert :func:`_write_table`, copying only float32. Raise ``ValueError`` if truncated."""
    offset = _WORD + int.from_bytes(buffer[:_WORD], "little")
    header = json.loads(bytes(buffer[_WORD:offset]))
    columns = tuple(header["columns"])
    categorical = tuple(header["categorical"])
    num_rows = header["num_rows"]
    width = len(columns) - len(categorical)
    stored = np.frombuffer(
        buffer, "<f4" if "is_compact" in header else "<f8", num_rows * width, offset
    )
    numbers = np.asarray(stored, np.float64).reshape(width, num_rows).T
    offset += stored.nbytes
    strings = []
    for values in header["values"]:
        codes = np.frombuffer(buffer, "<i4", num_rows, offset)
        strings.append(Coded(np.array(values, object), codes))
        offset += codes.nbytes
    schema = parse_schema(json.dumps(header["data_schema"])) if "data_schema" in header else None
    rows = TableRows(columns, categorical, numbers, tuple(strings), schema)
    return rows.with_hashes(np.frombuffer(buffer, "S32", num_rows, offset))
