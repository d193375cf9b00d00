"""Copy files between the driver and Ray workers on other nodes, through the object store.

The driver's disk holds the only durable state, so losing a worker only loses unpublished changes.
"""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import ray

CHUNK_BYTES = 64 * 2**20
_MAX_INLINE_BYTES = 100_000  # Smaller files are not worth an object of their own.
Version = tuple[int, int]  # modification time in nanoseconds, and size
Changes = dict[str, tuple[os.stat_result, list[Any]] | None]  # None marks a deleted file.


def list_versions(root: Path) -> dict[str, Version]:
    """Return the version of each file at or below ``root``, by relative path."""
    walk = os.walk(root, followlinks=True)
    files = [root] if root.is_file() else [Path(top, n) for top, _, names in walk for n in names]
    versions = {}
    for file in files:
        if file.suffix not in (".lock", ".partial"):
            with suppress(FileNotFoundError):
                stat = file.stat()
                versions[str(file.relative_to(root))] = stat.st_mtime_ns, stat.st_size
    return versions


def read_changes(root: Path, known: Mapping[str, Version]) -> Changes:
    """Return the files at or below ``root`` that differ from the ``known`` versions."""
    current = list_versions(root)
    changes: Changes = dict.fromkeys(known.keys() - current.keys())
    # Oldest first, since the file that marks a stage as complete is written last.
    for name in sorted(current, key=current.__getitem__):
        if current[name] != known.get(name):
            with suppress(FileNotFoundError), (root / name).open("rb") as file:
                chunks = []
                while data := file.read(CHUNK_BYTES):
                    chunks.append(data if len(data) < _MAX_INLINE_BYTES else ray.put(data))
                changes[name] = os.fstat(file.fileno()), chunks
    return changes


def apply_changes(root: Path, changes: Changes) -> None:
    """Apply the output of :func:`read_changes`. Nothing changes if the sender dies midway."""
    staged = {n: (root / n).with_name(f".{uuid.uuid4().hex}.partial") for n in changes}
    try:
        for name, change in changes.items():
            if change is not None:
                _write(staged[name], *change)
        for name, change in changes.items():
            if change is None:
                (root / name).unlink(missing_ok=True)
            else:
                staged[name].replace(root / name)
    finally:
        for file in staged.values():
            file.unlink(missing_ok=True)


def _write(path: Path, stat: os.stat_result, chunks: list[Any]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch(stat.st_mode & 0o777 | 0o200)
    with path.open("wb") as file:
        file.writelines(c if isinstance(c, bytes) else _get(c) for c in chunks)
    os.utime(path, ns=(stat.st_atime_ns, stat.st_mtime_ns))


def _get(ref: Any) -> Any:
    """Wait for an object. ``ray.get`` would release the task's CPUs, oversubscribing the node."""
    return ref.future().result()


class DriverService:
    """The Ray actor on the driver's node that serves its files and collects heartbeats."""

    download = staticmethod(read_changes)
    upload = staticmethod(apply_changes)

    def __init__(self) -> None:
        self._heartbeats: dict[str, tuple[str, str, float, float]] = {}

    def beat(self, task: str, node: str, progress: str, idle: float) -> None:
        """Record a task's heartbeat."""
        self._heartbeats[task] = node, progress, idle, time.monotonic()

    def heartbeats(self, tasks: list[str]) -> dict[str, tuple[str, str, float, float]]:
        """Return the node, progress, idle time and arrival time of each task's last heartbeat."""
        return {task: self._heartbeats[task] for task in tasks if task in self._heartbeats}


@dataclass
class RayMirror:
    """One task's copy of the driver's files. The driver's ``/a/b`` is kept at ``root/a/b``.

    Attributes:
        root: Scratch directory. Up-to-date files from earlier tasks are not transferred again.
        service: Handle of the :class:`DriverService`.
        working_dir: The driver's working directory.
        home: The driver's home directory.
    """

    root: Path
    service: Any
    working_dir: Path
    home: Path
    _fetched: set[Path] = field(default_factory=set)
    _synced: dict[Path, Version] = field(default_factory=dict)

    def to_driver(self, path: Path) -> Path:
        """Return the absolute path on the driver of a local copy or a driver's path."""
        if path.is_relative_to(self.root):
            path = "/" / path.relative_to(self.root)
        elif path.is_relative_to("~"):
            path = self.home / path.relative_to("~")
        return Path(os.path.normpath(self.working_dir / path))

    def to_local(self, path: Path) -> Path:
        """Return the location of a path's local copy."""
        return self.root / self.to_driver(path).relative_to("/")

    def fetch(self, path: Path) -> Path:
        """Update the copy of ``path``, once per task, and return its location."""
        local = self.to_local(path)
        if self._fetched.isdisjoint([local, *local.parents]):
            changes = self.service.download.remote(self.to_driver(path), list_versions(local))
            apply_changes(local, _get(changes))
            self._synced |= {local / name: v for name, v in list_versions(local).items()}
            self._fetched.add(local)
        return local

    def publish(self, path: Path) -> None:
        """Send this task's changes at or below ``path`` to the driver."""
        local = self.to_local(path)
        below = [file for file in self._synced if file.is_relative_to(local)]
        known = {str(file.relative_to(local)): self._synced.pop(file) for file in below}
        if changes := read_changes(local, known):
            _get(self.service.upload.remote(self.to_driver(path), changes))
        self._synced |= {local / name: v for name, v in list_versions(local).items()}
