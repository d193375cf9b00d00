"""Files that are whole or absent: texts, JSON, JSON lines and arrays.

Every ``write_…`` makes missing folders and replaces an older file in one step, so that a process
that is killed leaves the old file or the new one.
"""

from __future__ import annotations

import fcntl
import glob
import hashlib
import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import IO, Any

import numpy as np

from fedkd._utils.arrays import AnyArray, GenericArray
from fedkd.errors import FedkdError, closest, expected

MAX_NAME_LENGTH = 100  # of a file system's 255 bytes: others put words and dots around a name
ROW_CHUNK_SIZE = 1000  # are parsed as one JSON array
BUNDLED_DIR = Path(__file__).resolve().parents[1] / "_apps"  # a wheel has it, a checkout has not


def bundled_path(name: str) -> Path:
    """Return what a checkout keeps beside ``fedkd``, and an installed wheel inside it."""
    return (BUNDLED_DIR if BUNDLED_DIR.is_dir() else BUNDLED_DIR.parents[1]) / name


def slugify(key: str) -> str:
    """Return a file name for a method's label: ``knot/sum/size`` → ``knot-sum-size``."""
    return truncate_name(re.sub(r"[^A-Za-z0-9._-]+", "-", key).strip("-"), key)


def truncate_name(name: str, key: str) -> str:
    """Return a file name of at most ``MAX_NAME_LENGTH`` bytes.

    A longer or an empty one is cut, and a digest of ``key`` tells it from others.
    """
    if name and len(name.encode()) <= MAX_NAME_LENGTH:
        return name
    digest = hashlib.sha256(key.encode()).hexdigest()[:8]
    return f"{name.encode()[: MAX_NAME_LENGTH - 9].decode(errors='ignore')}-{digest}".lstrip("-")


def list_files(paths: Iterable[str | Path]) -> dict[str, Path]:
    """Return every file of some files and folders by its path, none for a path that is missing."""
    found: dict[str, Path] = {}
    for path in map(Path, paths):
        files = [path] if path.is_file() else path.rglob("*")
        found |= {str(file): file for file in files if file.is_file()}
    return found


def suggest_path(path: Path) -> str | None:
    """Return the file or folder that may be meant by a missing one, None for none.

    Either the one of its name in a folder beside it, or the one beside it whose name is most alike.
    """
    if not path.name:
        return None
    below = sorted(path.parent.glob(f"*/{glob.escape(path.name)}"))
    if len(below) == 1:
        return str(below[0])
    others = {p.name for p in path.parent.glob("*") if p.exists() and not p.name.startswith(".")}
    name = closest(path.name, sorted(others))
    return None if name is None else str(path.with_name(name))


def hash_file(path: Path) -> str:
    """Return the sha256 of a file, computed once a process until the file changes."""
    stat = path.stat()
    return _digest(path.absolute(), stat.st_mtime_ns, stat.st_size)


def hash_directory(folder: Path, *names: str) -> str:
    """Return one digest of the files of these names in a folder, and of all below them."""
    files = list_files(folder / name for name in names).values()
    digests = sorted((file.relative_to(folder).as_posix(), hash_file(file)) for file in files)
    return hashlib.sha256(json.dumps(digests).encode()).hexdigest()


def hash_files(files: Mapping[str, Path]) -> dict[str, str]:
    """Return the sha256 of every file by the same names, sorted."""
    return {name: hash_file(file) for name, file in sorted(files.items())}


@lru_cache(maxsize=4096)
def _digest(path: Path, changed: int, size: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


@contextmanager
def _new_version(path: Path, permissions: int = 0o666) -> Iterator[IO[bytes]]:
    """Yield a file that takes the place of ``path`` once it is complete."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{os.getpid()}.partial")
    flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC
    try:
        with os.fdopen(os.open(temporary, flags, permissions), "w+b") as file:
            yield file
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def _to_disk(file: IO[bytes], data: bytes) -> None:
    """Write what must outlive a power cut."""
    file.write(data)
    file.flush()
    os.fsync(file.fileno())


def fsync(path: Path) -> None:
    """Return once a file, and that its folder holds it, will outlive a power cut."""
    for place in (path, path.parent):
        descriptor = os.open(place, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def can_write(path: Path, *, is_dir: bool = False) -> bool:
    """Whether a file, or files in a folder, can be written there; missing folders are made."""
    there = next(place for place in (path, *path.absolute().parents) if place.exists())
    is_right = there.is_dir() if is_dir or there != path else there.is_file()
    return is_right and os.access(there, os.W_OK)


def check_writable(path: Path, *, is_dir: bool = False) -> None:
    """Raise :class:`FedkdError` where a file that the user has named cannot be written."""
    if not can_write(path, is_dir=is_dir):
        kind = "folder" if is_dir else "file"
        relation = f"be a {kind} that can be written"
        raise FedkdError(expected(kind, str(path), relation, "another name"))


def write_text(path: Path, text: str) -> None:
    """Write a UTF-8 file atomically."""
    with _new_version(path) as file:
        _to_disk(file, text.encode())


def write_secret(path: Path, data: bytes) -> None:
    """Write a file that only its owner may read from its first byte on, atomically."""
    with _new_version(path, 0o600) as file:
        _to_disk(file, data)


def write_json(path: Path, value: Any) -> None:
    """Write a value as JSON atomically."""
    write_text(path, json.dumps(value, indent=1, ensure_ascii=False) + "\n")


def read_json(path: Path) -> Any:
    """Return the value of a JSON file, which must be there and whole."""
    return json.loads(path.read_text(encoding="utf-8"))


def read_json_or_none(path: Path) -> Any:
    """Return the value of a JSON file, or None where it is missing or broken."""
    try:
        return read_json(path)
    except (OSError, ValueError, RecursionError):
        return None


def read_text_or_none(path: Path) -> str | None:
    """Return the text of a file, or None where it is missing or no UTF-8."""
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, ValueError):
        return None


@contextmanager
def file_lock(path: Path, *, wait: bool = True) -> Iterator[None]:
    """Hold the lock of this name while the block runs.

    The file names who holds it and is gone afterwards. A process that dies holds nothing, whatever
    it left behind. Where another holds it: wait, or raise BlockingIOError with that other's name.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    while True:
        with path.open("a+", encoding="utf-8") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            except BlockingIOError as error:
                file.seek(0)
                raise BlockingIOError(error.errno, file.read().strip() or "another") from None
            if not _is_at(file, path):
                continue  # its last holder has removed it meanwhile
            file.truncate(0)
            file.write(f"process {os.getpid()}: {' '.join(sys.argv)[:200]}\n")
            file.flush()
            try:
                yield
            finally:
                path.unlink(missing_ok=True)
            return


def _is_at(file: IO[str], path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def write_arrays(path: Path, arrays: Mapping[str, AnyArray]) -> None:
    """Write an npz file of named arrays atomically."""
    with _new_version(path) as file:
        np.savez_compressed(file, allow_pickle=False, **dict(arrays))


def read_arrays(path: Path) -> dict[str, GenericArray]:
    """Return the arrays of an npz file by name."""
    loaded = np.load(path, allow_pickle=False)
    if isinstance(loaded, np.ndarray):
        raise ValueError("it holds one array without a name, as np.save writes it")
    with loaded as arrays:
        return {name: arrays[name] for name in arrays.files}


def write_array(path: Path, array: AnyArray) -> None:
    """Write an npy file atomically."""
    with _new_version(path) as file:
        np.save(file, array, allow_pickle=False)


def append_jsonl(path: Path, record: Mapping[str, Any]) -> None:
    """Append a record as a line of JSON; a line that a kill has cut short is closed first."""
    path.parent.mkdir(parents=True, exist_ok=True)
    line = json.dumps(dict(record), ensure_ascii=False).encode() + b"\n"
    with path.open("ab+") as file:
        if file.tell():
            file.seek(-1, os.SEEK_END)
            if file.read(1) != b"\n":
                line = b"\n" + line
        file.write(line)


def read_jsonl(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the records of a file of JSON lines, none where it is missing.

    Lines that a kill has cut short are skipped.
    """
    if not path.is_file():
        return
    with path.open(encoding="utf-8") as file:
        for line in file:
            try:
                yield json.loads(line)
            except json.JSONDecodeError:
                continue


def write_rows(path: Path, columns: Mapping[str, Sequence[Any]]) -> None:
    """Write columns of one length as JSON lines, a line a row."""
    names, encode = list(columns), json.JSONEncoder(ensure_ascii=False).encode
    rows = zip(*columns.values(), strict=True)
    lines = (encode(dict(zip(names, row, strict=True))) for row in rows)
    write_text(path, "".join(f"{line}\n" for line in lines))


def count_rows(path: Path) -> int:
    """Return how many rows :func:`read_rows` would give, without reading what they hold."""
    with path.open("rb") as file:
        return sum(1 for _ in file)


def read_rows(path: Path, *, missing_ok: bool = False) -> dict[str, list[Any]]:
    """Return the columns of a file that :func:`write_rows` wrote; none where it has no rows.

    With ``missing_ok`` a file that is not there has none either.
    """
    columns: dict[str, list[Any]] = {}
    if missing_ok and not path.is_file():
        return columns
    with path.open(encoding="utf-8") as file:
        while lines := list(islice(file, ROW_CHUNK_SIZE)):
            for row in json.loads(f"[{','.join(lines)}]"):
                for key, value in row.items():
                    columns.setdefault(key, []).append(value)
    return columns
