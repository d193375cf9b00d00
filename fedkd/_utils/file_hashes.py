"""Hashes of files and directories."""

import hashlib
import json
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

from fedkd._utils.files import CHECKSUM_PATTERN, list_files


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
