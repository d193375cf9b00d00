"""Atomic file I/O for text, JSON, JSON Lines and NumPy arrays.

The ``write_*`` functions create missing directories and replace the target atomically, so a killed
process never leaves a partially written file in its place.
"""

from __future__ import annotations

import errno
import fcntl
import glob
import hashlib
import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from itertools import islice
from pathlib import Path
from stat import S_ISREG
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO, Any

import numpy as np

from fedkd._utils.arrays import AnyArray, GenericArray
from fedkd._utils.context_variables import set_temporarily
from fedkd._utils.disk import (
    raise_if_disk_full,
)
from fedkd.errors import FedkdError, closest

MAX_NAME_LENGTH = 100  # below the usual limit of 255 bytes, since callers add prefixes and suffixes
ROW_CHUNK_SIZE = 1000  # lines parsed per json.loads call
BUNDLED_DIR = Path(__file__).resolve().parents[1] / "_apps"  # only exists in an installed wheel
CHECKSUM_PATTERN = ".*.sha256"  # beside files that have hard links; see `shared_weights`
CHECKSUM_FILE = ".weights.sha256"  # that of a model's weights
_BLOCK_BYTES = 2**16
_SYNCS_WRITES = ContextVar("syncs_writes", default=True)
# Where threads take turns, as on Ray's driver, this lets the others run for a moment.
PAUSE: ContextVar[Callable[[], object] | None] = ContextVar("pause", default=None)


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


def suggest_path(path: Path) -> str | None:
    """Suggest a correction for a missing path: its name in a subdirectory, or a similar name.

    Raises:
        FedkdError: If the path only seems to be missing, because a directory is closed.
    """
    check_access(path)
    if not path.name:
        return None
    nested = sorted(path.parent.glob(f"*/{glob.escape(path.name)}"))
    if len(nested) == 1:
        return str(nested[0])
    siblings = {p.name for p in path.parent.glob("*") if p.exists() and not p.name.startswith(".")}
    name = closest(path.name, sorted(siblings))
    return None if name is None else str(path.with_name(name))


def hash_file(path: Path) -> str:
    """Return the SHA-256 hash of a file, cached until its size or one of its times changes."""
    stat = path.stat()
    return _cached_hash(path.absolute(), (stat.st_mtime_ns, stat.st_ctime_ns, stat.st_size))


def modification_stamp(path: Path) -> int:
    """Return a number that changes when a file, or any file in a directory, is modified."""
    stats = [file.stat() for file in list_files([path]).values()]
    # Unlike the modification time, the time of the status change cannot be copied with a file.
    return hash(tuple((stat.st_mtime_ns, stat.st_ctime_ns) for stat in stats))


def hash_directory(folder: Path, *names: str) -> str:
    """Return one SHA-256 hash over the named files and subdirectories of a directory."""
    files = list_files(folder / name for name in names).values()
    hashes = sorted(
        (file.relative_to(folder).as_posix(), hash_file(file))
        for file in files
        if not file.match(CHECKSUM_PATTERN)  # Files are the same whether or not they are shared.
    )
    return hashlib.sha256(json.dumps(hashes).encode()).hexdigest()


def hash_files(files: Mapping[str, Path], base: str | None = None) -> dict[str, str]:
    """Return the SHA-256 hash of each file, sorted by key, with keys made relative to ``base``."""
    prefix = f"{base}/" if base else ""
    return {name.removeprefix(prefix): hash_file(file) for name, file in sorted(files.items())}


@lru_cache(maxsize=4096)
def _cached_hash(path: Path, version: tuple[int, ...]) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


@contextmanager
def atomic_open(path: Path, permissions: int = 0o666) -> Iterator[IO[bytes]]:
    """Yield a temporary file that replaces ``path`` if the block succeeds."""
    _make_parent(path)
    temporary = path.with_name(f".{path.name}.{os.getpid()}.partial")
    flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC
    try:
        with os.fdopen(os.open(temporary, flags, permissions), "w+b") as file:
            yield file
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def _make_parent(path: Path) -> None:
    parent = path.parent
    if not parent.is_dir():  # It usually exists, and `mkdir` is slow to find that out.
        parent.mkdir(parents=True, exist_ok=True)


def _write_and_sync(file: IO[bytes], data: bytes) -> None:
    file.write(data)
    if _SYNCS_WRITES.get():
        file.flush()
        os.fsync(file.fileno())


def unsynced_writes() -> AbstractContextManager[None]:
    """Write text files like arrays, without waiting for the disk, which costs a millisecond each.

    They still survive a killed process. After a power failure, they may have to be computed again.
    """
    return set_temporarily(_SYNCS_WRITES, False)


def fsync(path: Path) -> None:
    """Flush a file and its directory entry to disk, so that both survive a power failure."""
    for target in (path, path.parent):
        descriptor = os.open(target, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def exists(path: Path) -> bool:
    """Return whether a path exists, or raise ``OSError`` if the file system cannot tell.

    Since Python 3.14, ``Path.exists`` and ``Path.is_file`` return False after any error. A ledger
    on a failing network drive would then look like an unspent budget.
    """
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def is_file(path: Path) -> bool:
    """Return whether a path is a regular file, with the same errors as :func:`exists`."""
    try:
        return S_ISREG(path.stat().st_mode)
    except (FileNotFoundError, NotADirectoryError):
        return False


def check_access(path: Path, key: str | None = None) -> None:
    """Raise :class:`FedkdError` if a directory at or above ``path`` is closed to this user.

    fedkd closes its directories with private data, and they then look missing or empty to others.

    Args:
        path: A file or directory, which need not exist.
        key: The setting that chooses it, if any.
    """
    if not _is_closed(path):
        return
    closed = next(filter(_is_closed, (*reversed(path.absolute().parents), path)))
    setting = f"`{key}`" if key else "the path (for a run, `run.output_dir`)"
    raise FedkdError(
        "The directory $value is closed to you. It probably belongs to another user, or to root "
        "after a run in a container.",
        key=key,
        value=str(closed.absolute()),
        code="closed_directory",
        hint=f"To write your own results, change {setting}. To use its student, ask its owner to "
        "save a copy. If it is yours, take it back with `sudo chown -R $USER`.",
    )


def _is_closed(path: Path) -> bool:
    try:
        os.stat(f"{path}/.")  # noqa: PTH116  # `Path` would drop the dot, which enters the directory
    except (OSError, ValueError) as error:
        return isinstance(error, PermissionError)
    return False


def can_write(path: Path, *, is_dir: bool = False) -> bool:
    """Return whether ``path`` is writable, assuming that missing parents will be created."""
    try:
        existing = next(target for target in (path, *path.absolute().parents) if exists(target))
        if existing == path and not is_dir:
            return existing.is_file() and os.access(existing, os.W_OK)
        with TemporaryFile(dir=existing):  # Permissions mislead for root and on network drives.
            return os.access(existing, os.W_OK)
    except OSError as error:
        raise_if_disk_full(error)
        return False


def check_writable(path: Path, *, is_dir: bool = False) -> None:
    """Raise :class:`FedkdError` if a user-supplied output path is not writable."""
    check_access(path)
    if not can_write(path, is_dir=is_dir):
        message = f"Cannot write to the {'directory' if is_dir else 'file'} $value."
        raise FedkdError(message, value=str(path), code="not_writable", hint="Choose another path.")


def check_file_system(folder: Path, key: str, *, needs_links: bool = True) -> None:
    """Try the operations that mounted cloud drives, network shares and exFAT disks may lack.

    Args:
        folder: A directory that fedkd will work in. It need not exist, and is not created.
        key: The setting or argument that chooses the directory.
        needs_links: Whether symbolic links will be made there.

    Raises:
        FedkdError: If an operation fails.
    """
    check_access(folder, key)
    feature = "writing files"
    try:
        existing = next(path for path in (folder, *folder.absolute().parents) if path.exists())
        with TemporaryDirectory(prefix=".", dir=existing) as scratch:
            file = Path(scratch) / "file"
            write_text(file, "probe")
            feature = "file locks"
            with file_lock(file.with_name("lock")):
                feature = "memory-mapped files"
                np.memmap(file, mode="r")
            if needs_links:
                feature = "symbolic links"
                file.with_name("link").symlink_to(file.name)
    except OSError as error:
        raise FedkdError(
            f"$key is $value, where {feature} did not work ({error.strerror}).",
            key=key,
            value=str(folder),
            code="unsupported_file_system",
            hint=f"Set `{key}` to a directory on a local disk with free space.",
        ) from error


def is_foreign(file: Path, signature: str) -> bool:
    """Return whether a path exists without the text that fedkd puts into its file of that name."""
    return file.exists() and not (file.is_file() and signature.encode() in file.read_bytes())


def foreign_file_error(path: Path, hint: str) -> FedkdError:
    """Return the error for a user's file or directory that is in the way of an output."""
    message = "Cannot replace $value, which fedkd did not write."
    return FedkdError(message, value=str(path), code="foreign_files", hint=hint)


def write_text(path: Path, text: str) -> None:
    """Write a UTF-8 file atomically."""
    with atomic_open(path) as file:
        _write_and_sync(file, text.encode())


def write_secret(path: Path, data: bytes) -> None:
    """Atomically write a file that is created with owner-only permissions (0600)."""
    with atomic_open(path, 0o600) as file:
        _write_and_sync(file, data)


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
    except (OSError, ValueError, RecursionError):
        return None


def read_text_or_none(path: Path) -> str | None:
    """Read a text file, or return None if it is missing or not valid UTF-8."""
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, ValueError):
        return None


@contextmanager
def file_lock(path: Path, *, wait: bool = True) -> Iterator[None]:
    """Hold an exclusive interprocess lock on ``path``, and delete the lock file afterward.

    The lock is released if the process dies. If it is taken and ``wait`` is false, this raises
    ``BlockingIOError`` with the owner's process ID and command line.

    On Ray's driver, this pauses between attempts instead of blocking. The owner may be another seed
    or trial, or a task that waits for the driver, and neither could finish otherwise.
    """
    _make_parent(path)
    pause = PAUSE.get()
    while True:
        with path.open("a+", encoding="utf-8") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | (0 if wait and not pause else fcntl.LOCK_NB))
            except BlockingIOError as error:
                if wait and pause:
                    pause()
                    continue
                file.seek(0)
                owner = file.read().strip() or "another process"
                raise BlockingIOError(error.errno, owner) from None
            if not _is_same_file(file, path):
                continue  # the previous owner deleted the file while we were waiting
            if os.fstat(file.fileno()).st_size:  # On ext4, closing a truncated file flushes it.
                file.truncate(0)
            owner = f"process {os.getpid()}: {' '.join(sys.argv)[:200]}\n"
            with suppress(OSError):  # A full disk must not prevent locking.
                os.write(file.fileno(), owner.encode(errors="replace"))
            try:
                yield
            finally:
                path.unlink(missing_ok=True)
            return


def _is_same_file(file: IO[str], path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def write_arrays(path: Path, arrays: Mapping[str, AnyArray], *, compress: bool = False) -> None:
    """Write an npz file of named arrays, of any shapes, atomically.

    Compression is not worth its time for floats, which it shrinks by about a tenth.

    Raises:
        ValueError: If an array holds Python objects, which NumPy would pickle.
    """
    if any(np.asarray(array).dtype.hasobject for array in arrays.values()):
        raise ValueError("object arrays would be pickled")  # `allow_pickle` needs NumPy 2.2
    save: Callable[..., None] = np.savez_compressed if compress else np.savez
    with atomic_open(path) as file:
        save(file, **arrays)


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


def append_jsonl(path: Path, record: Mapping[str, Any]) -> None:
    """Append a record to a JSON Lines file, first terminating any line truncated by a crash."""
    _make_parent(path)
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
        _write_and_sync(file, b"")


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
    columns: dict[str, list[Any]] = {}
    if missing_ok and not is_file(path):
        return columns
    with path.open(encoding="utf-8") as file:
        while lines := list(islice(file, ROW_CHUNK_SIZE)):
            for row in json.loads(f"[{','.join(lines)}]"):
                for key, value in row.items():
                    columns.setdefault(key, []).append(value)
    return columns
