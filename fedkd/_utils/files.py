"""Atomic file I/O for text, JSON and NumPy arrays.

The ``write_*`` functions create missing directories and replace the target atomically, so a killed
process never leaves a partially written file in its place.
"""

import errno
import hashlib
import json
import os
import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import IO, Any

import numpy as np

from fedkd._utils.arrays import AnyArray, GenericArray

MAX_NAME_LENGTH = 100  # below the usual limit of 255 bytes, since callers add prefixes and suffixes
BUNDLED_DIR = Path(__file__).resolve().parents[1] / "_apps"  # only exists in an installed wheel
CHECKSUM_PATTERN = ".*.sha256"  # beside files that have hard links; see `shared_weights`
CHECKSUM_FILE = ".weights.sha256"  # that of a model's weights
_SYNCS_WRITES = ContextVar("syncs_writes", default=True)


def display_path(path: Path) -> Path:
    """Shorten a path for display, by making it relative if it is below the working directory."""
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path


def bundled_path(name: str) -> Path:
    """Return the path of a bundled directory, such as ``scenarios``, in a wheel or a checkout."""
    return (BUNDLED_DIR if BUNDLED_DIR.is_dir() else BUNDLED_DIR.parents[1]) / name


def slugify(key: str) -> str:
    """Convert a method's display name to a file name: ``knot/sum/size`` → ``knot-sum-size``."""
    return truncate_name(re.sub(r"[^A-Za-z0-9._-]+", "-", key).strip("-"), key)


def truncate_name(name: str, key: str) -> str:
    """Limit a file name to ``MAX_NAME_LENGTH`` bytes.

    If the name is too long or empty, a hash of ``key`` is appended to keep it unique.
    """
    if name and len(name.encode()) <= MAX_NAME_LENGTH:
        return name
    suffix = hashlib.sha256(key.encode()).hexdigest()[:8]
    return f"{name.encode()[: MAX_NAME_LENGTH - 9].decode(errors='ignore')}-{suffix}".lstrip("-")


def list_files(paths: Iterable[str | Path]) -> dict[str, Path]:
    """List the files under ``paths`` recursively, keyed by path. Missing paths are skipped."""
    found: dict[str, Path] = {}
    for path in map(Path, paths):
        files = [path] if path.is_file() else path.rglob("*")
        found |= {str(file): file for file in files if file.is_file()}
    return found


def clear_directory(folder: Path, *, keep: Sequence[str]) -> None:
    """Delete all entries of a directory, if it exists, except those that match a glob pattern."""
    kept = {path for pattern in keep for path in folder.glob(pattern)}
    for path in set(folder.glob("*")) - kept:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()


def remove_if_empty(*folders: Path) -> None:
    """Remove those directories that exist and are empty. List children before their parents."""
    for folder in folders:
        with suppress(OSError):
            folder.rmdir()


def replace_link(link: Path, target: str | Path) -> None:
    """Create one of fedkd's symbolic links, in place of whatever an archive has turned it into."""
    if link.is_dir() and not link.is_symlink():
        shutil.rmtree(link)
    link.unlink(missing_ok=True)
    link.symlink_to(target)


@contextmanager
def atomic_open(path: Path, permissions: int = 0o666) -> Iterator[IO[bytes]]:
    """Yield a temporary file that replaces ``path`` if the block succeeds."""
    make_parent(path)
    temporary = path.with_name(f".{path.name}.{os.getpid()}.partial")
    flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC
    try:
        with os.fdopen(os.open(temporary, flags, permissions), "w+b") as file:
            yield file
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def make_parent(path: Path) -> None:
    """Create the directory of a file, if it is missing."""
    parent = path.parent
    if not parent.is_dir():  # It usually exists, and `mkdir` is slow to find that out.
        parent.mkdir(parents=True, exist_ok=True)


def write_and_sync(file: IO[bytes], data: bytes) -> None:
    """Write bytes, and flush them to the disk unless :func:`unsynced_writes` is active."""
    file.write(data)
    if _SYNCS_WRITES.get():
        file.flush()
        os.fsync(file.fileno())


@contextmanager
def unsynced_writes() -> Iterator[None]:
    """Write text files like arrays, without waiting for the disk, which costs a millisecond each.

    They still survive a killed process. After a power failure, they may have to be computed again.
    """
    with _SYNCS_WRITES.set(False):
        yield


def fsync(path: Path) -> None:
    """Flush a file and its directory entry to disk, so that both survive a power failure."""
    for target in (path, path.parent):
        descriptor = os.open(target, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def write_text(path: Path, text: str) -> None:
    """Write a UTF-8 file atomically."""
    with atomic_open(path) as file:
        write_and_sync(file, text.encode())


def write_secret(path: Path, data: bytes) -> None:
    """Atomically write a file that is created with owner-only permissions (0600)."""
    with atomic_open(path, 0o600) as file:
        write_and_sync(file, data)


def write_json(path: Path, value: Any) -> None:
    """Write a value as JSON atomically."""
    write_text(path, json.dumps(value, indent=1, ensure_ascii=False) + "\n")


def read_json(path: Path) -> Any:
    """Read a JSON file."""
    return json.loads(path.read_bytes().decode())


def read_json_or_none(path: Path) -> Any:
    """Read a JSON file, or return None if it is missing or malformed."""
    try:
        return read_json(path)
    except OSError, ValueError, RecursionError:
        return None


def read_text_or_none(path: Path) -> str | None:
    """Read a text file, or return None if it is missing or not valid UTF-8."""
    try:
        return path.read_text(encoding="utf-8")
    except OSError, ValueError:
        return None


def write_arrays(path: Path, arrays: Mapping[str, AnyArray], *, compress: bool = False) -> None:
    """Write an npz file of named arrays, of any shapes, atomically.

    Compression is not worth its time for floats, which it shrinks by about a tenth.

    Raises:
        ValueError: If an array holds Python objects, which NumPy would pickle.
    """
    save: Callable[..., None] = np.savez_compressed if compress else np.savez
    with atomic_open(path) as file:
        save(file, allow_pickle=False, **arrays)


def read_arrays(path: Path, names: Sequence[str] | None = None) -> dict[str, GenericArray]:
    """Return the arrays of an npz file by name, or only those of them that are in ``names``.

    Raises:
        ValueError: If the file is not an npz archive.
    """
    loaded = np.load(path, allow_pickle=False)
    if isinstance(loaded, np.ndarray):
        raise ValueError("the file was written with np.save instead of np.savez")
    with loaded as arrays:
        return {name: arrays[name] for name in arrays.files if not names or name in names}


def write_array(path: Path, array: AnyArray) -> None:
    """Write an array of any shape to an npy file atomically, in row-major order."""
    with atomic_open(path) as file:
        np.save(file, np.asarray(array, order="C"), allow_pickle=False)
        file.flush()
        if os.fstat(file.fileno()).st_size < file.tell():  # NumPy ignores a failed last block.
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
