"""Copy files between the driver and Ray workers on other nodes, through the object store.

The driver's disk holds the only durable state, so losing a worker only loses unpublished changes.
"""

import os
import shutil
import threading
import time
import uuid
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from glob import escape
from pathlib import Path
from typing import Any, cast

from fedkd._utils.files import clear_directory
from fedkd._utils.locks import file_lock

CHUNK_BYTES = 64 * 2**20
_MAX_INLINE_BYTES = 100_000  # Smaller files are not worth an object of their own.
_LONG_POLL_SECONDS = 10.0
_SEALED_DIR = "sealed"  # beside a node's mirrors, with one copy of each sealed file
Version = tuple[int, int]  # modification time in nanoseconds, and size
Changes = dict[str, tuple[os.stat_result, list[Any] | Path] | None]  # chunks, link or deletion


def list_versions(
    root: Path, skip: Collection[str] = (), include: Collection[str] = ()
) -> dict[str, Version]:
    """Return the version of each file and internal link at or below ``root``, by relative path.

    The relative paths in ``skip`` are not entered, apart from their parts in ``include``.
    """
    skipped = {root / name for name in skip}
    files = [root, *(root / name for name in include)]
    versions = {}
    for file in files:
        with suppress(FileNotFoundError, NotADirectoryError):
            is_link = _is_internal_link(file, root)
            if not is_link and file.is_dir():
                files += (child for child in file.iterdir() if child not in skipped)
            elif file.suffix not in (".lock", ".partial"):
                stat = file.stat(follow_symlinks=not is_link)
                versions[str(file.relative_to(root))] = stat.st_mtime_ns, stat.st_size
    return versions


def identify_sealed(root: Path, skip: Collection[str]) -> dict[str, str]:
    """Identify the large read-only files at or below ``root``. Hard links get the same ID."""
    found = {}
    for name, (modified, size) in list_versions(root, skip).items():
        if size >= _MAX_INLINE_BYTES:
            with suppress(FileNotFoundError):
                stat = (root / name).stat()
                if not stat.st_mode & 0o200:
                    found[name] = f"{stat.st_dev}-{stat.st_ino}-{modified}-{size}"
    return found


def _is_internal_link(path: Path, root: Path) -> bool:
    """Tell whether a link stays valid in a copy. Others, as in the Hub's cache, are followed."""
    return path != root and path.is_symlink() and {"/", ".."}.isdisjoint(path.readlink().parts)


def read_changes(
    root: Path,
    known: Mapping[str, Version],
    skip: Collection[str] = (),
    include: Collection[str] = (),
) -> Changes:
    """Return the files at or below ``root`` that differ from the ``known`` versions.

    Args:
        root: A file or directory.
        known: The other side's result of :func:`list_versions`.
        skip: Relative paths to leave out.
        include: Parts of those to compare nevertheless.
    """
    import ray  # noqa: PLC0415  # only needed on a cluster

    current = list_versions(root, skip, include)
    changes: Changes = dict.fromkeys(known.keys() - current.keys())
    # Oldest first, since the file that marks a stage as complete is written last.
    for name in sorted((n for n in current if current[n] != known.get(n)), key=current.__getitem__):
        if _is_internal_link(root / name, root):
            changes[name] = (root / name).lstat(), (root / name).readlink()
        else:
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


def _write(path: Path, stat: os.stat_result, content: list[Any] | Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, Path):
        path.symlink_to(content)
    else:
        path.touch(stat.st_mode & 0o777 | 0o200)
        with path.open("wb") as file:
            file.writelines(c if isinstance(c, bytes) else wait_for(c) for c in content)
    os.utime(path, ns=(stat.st_atime_ns, stat.st_mtime_ns), follow_symlinks=False)


def wait_for(ref: Any) -> Any:
    """Wait for an object. ``ray.get`` would release the task's CPUs, oversubscribing the node."""
    return ref.future().result()


class DriverService:
    """The Ray actor on the driver's node that serves files, heartbeats and embedding requests."""

    def __init__(self) -> None:
        self._heartbeats: dict[str, tuple[str, str, float, float]] = {}
        self._requests: dict[str, tuple[str, bytes]] = {}
        self._replies: dict[str, list[Any]] = {}
        self._has_requests = threading.Condition()

    def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Call a function on this node."""
        return function(*arguments)

    def beat(self, task: str, node: str, progress: str, idle: float) -> None:
        """Record a task's heartbeat.

        Args:
            task: ID of the task.
            node: The cluster node that runs it.
            progress: Its latest progress message.
            idle: Its longest idle period so far, in seconds.
        """
        self._heartbeats[task] = node, progress, idle, time.monotonic()

    def heartbeats(self, tasks: list[str]) -> dict[str, tuple[str, str, float, float]]:
        """Return the node, progress, idle time and arrival time of each task's last heartbeat."""
        return {task: self._heartbeats[task] for task in tasks if task in self._heartbeats}

    def put_request(self, task: str, request: str, payload: bytes) -> None:
        """Store a serialized embedding task under the IDs of the asking task and the request."""
        with self._has_requests:
            self._requests[task] = request, payload
            self._has_requests.notify()

    def take_requests(self) -> dict[str, tuple[str, bytes]]:
        """Wait a while for requests, and remove and return their IDs and payloads by task."""
        with self._has_requests:
            self._has_requests.wait_for(lambda: self._requests, _LONG_POLL_SECONDS)
            requests = self._requests
            self._requests = {}
        return requests

    def put_reply(self, request: str, references: list[Any]) -> None:
        """Store a list with the reference to a request's outcome."""
        self._replies[request] = references

    def take_reply(self, request: str) -> list[Any]:
        """Remove and return that list, or []. Waiting here could use up the actor's threads."""
        return self._replies.pop(request, [])


@dataclass
class Mirror:
    """One task's copy of the driver's files. The driver's ``/a/b`` is kept at ``root/a/b``.

    Attributes:
        root: Scratch directory. Up-to-date files from earlier tasks are not transferred again.
            Read-only files are hard links into its sibling ``shared``, so a node gets them once.
            So it does a sealed file, such as a student's weights, under however many names.
        service: Handle of the :class:`DriverService`.
        working_dir: The driver's working directory.
        home: The driver's home directory.
        on_demand: Local directories that are left out when their parent is fetched, and of which
            :meth:`drop_unused` keeps only the fetched parts.
    """

    root: Path
    service: Any
    working_dir: Path
    home: Path
    on_demand: set[Path] = field(default_factory=set)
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

    def call(self, function: Callable[..., Any], path: Path, *arguments: object) -> Any:
        """Call a function on the driver's node, with the original of each path argument."""
        originals = (self.to_driver(x) if isinstance(x, Path) else x for x in (path, *arguments))
        return wait_for(self.service.call.remote(function, *originals))

    def fetch(self, path: Path, *, read_only: bool = False, again: bool = False) -> Path:
        """Update the copy of ``path``, once per task unless ``again``, and return its location."""
        local = self.to_local(path)
        if self._is_fetched(local) and not again:
            return local
        skip = []
        if read_only:
            self._link_shared(local)
        else:
            # The task may have changed the parts that it has fetched before.
            skip = _names_below(local, self.on_demand | self._fetched)
            self._link_sealed(local, skip)
            apply_changes(local, self.call(read_changes, local, list_versions(local, skip), skip))
            _unlink_from_shared(local, _names_below(local, self.on_demand))
        self._synced |= {local / name: v for name, v in list_versions(local, skip).items()}
        self._fetched.add(local)
        return local

    def _is_fetched(self, local: Path) -> bool:
        for path in (local, *local.parents):
            if path in self._fetched:
                return True
            if path in self.on_demand:
                break
        return False

    def _link_sealed(self, local: Path, skip: Collection[str]) -> None:
        """Link the sealed files below a path to the node's copies, and fetch those it lacks."""
        pool = self.root.with_name(_SEALED_DIR)
        for name, identity in self.call(identify_sealed, local, skip).items():
            kept = pool / identity
            file = local / name
            with file_lock(pool.with_suffix(".lock")), suppress(FileNotFoundError):
                if not kept.exists():
                    apply_changes(kept, self.call(read_changes, file, {}))
                    kept.chmod(kept.stat().st_mode & 0o444)
                file.parent.mkdir(parents=True, exist_ok=True)
                file.unlink(missing_ok=True)
                file.hardlink_to(kept)

    def _link_shared(self, local: Path) -> None:
        """Update the node's shared copy of a path, and link its files to ``local``."""
        shared_root = self.root.with_name("shared")
        shared = shared_root / local.relative_to(self.root)
        with file_lock(shared_root.with_suffix(".lock")):
            apply_changes(shared, self.call(read_changes, local, list_versions(shared)))
            wanted = list_versions(shared).items()
            present = list_versions(local).items()
            for name, _ in present - wanted:
                (local / name).unlink()
            for name, _ in wanted - present:
                (local / name).parent.mkdir(parents=True, exist_ok=True)
                os.link(shared / name, local / name, follow_symlinks=False)

    def publish(self, path: Path) -> None:
        """Send this task's changes at or below ``path`` to the driver."""
        local = self.to_local(path)
        below = [file for file in self._synced if file.is_relative_to(local)]
        known = {str(file.relative_to(local)): self._synced.pop(file) for file in below}
        skip = _names_below(local, self.on_demand | self._fetched)
        include = _names_below(local, self._fetched)
        if changes := read_changes(local, known, skip, include):
            self.call(apply_changes, local, changes)
        self._synced |= {local / n: v for n, v in list_versions(local, skip, include).items()}

    def drop_unused(self) -> None:
        """Delete the copies that earlier tasks left in the on-demand directories of this one.

        The scratch directory then holds what the latest request to each client has used, however
        many rounds there were. This needs no record of earlier tasks, which a worker would lose
        when it restarts. A later task fetches whatever it misses.
        """
        parents = {parent for path in self._fetched for parent in path.parents}
        shared_root = self.root.with_name("shared")
        with file_lock(shared_root.with_suffix(".lock")):
            for folder in parents:
                is_growing = not self.on_demand.isdisjoint((folder, *folder.parents))
                if is_growing and not self._is_fetched(folder):
                    keep = [escape(p.name) for p in parents | self._fetched if p.parent == folder]
                    clear_directory(folder, keep=keep)
                    # Running tasks have their own links to the shared files that they read.
                    clear_directory(shared_root / folder.relative_to(self.root), keep=keep)
        pool = self.root.with_name(_SEALED_DIR)
        with file_lock(pool.with_suffix(".lock")):
            for file in pool.glob("*"):
                if file.stat().st_nlink == 1:
                    file.unlink()


def _names_below(root: Path, paths: Collection[Path]) -> list[str]:
    return [str(path.relative_to(root)) for path in paths if root in path.parents]


def _unlink_from_shared(root: Path, skip: Collection[str]) -> None:
    """Replace writable hard links with copies, so that writing does not affect other tasks."""
    for name in list_versions(root, skip):
        file = root / name
        if not file.is_symlink() and file.stat().st_nlink > 1 and file.stat().st_mode & 0o200:
            copy = file.with_name(f".{uuid.uuid4().hex}.partial")
            shutil.copy2(file, copy)
            copy.replace(file)


MIRROR: ContextVar[Mirror | None] = ContextVar("mirror", default=None)


def fetch(path: str | Path, *, read_only: bool = False, again: bool = False) -> Path:
    """Return an up-to-date local copy of a file or directory of the driver, which may not exist.

    The tasks of a node share ``read_only`` files, which they must not modify in place. A task
    fetches a path only once, unless it asks ``again`` after it has changed the driver's original.
    """
    mirror = MIRROR.get()
    return mirror.fetch(Path(path), read_only=read_only, again=again) if mirror else Path(path)


def fetch_on_demand(folder: Path) -> None:
    """Leave a directory out of its parent's copy. The task must fetch each part that it uses."""
    mirror = MIRROR.get()
    if mirror is not None:
        mirror.on_demand.add(mirror.to_local(folder))


def publish(path: Path) -> None:
    """Apply the writes and deletions below a fetched path to the driver's disk."""
    mirror = MIRROR.get()
    if mirror is not None:
        mirror.publish(path)


def call_on_driver[T](function: Callable[..., T], path: Path, *arguments: object) -> T:
    """Call a function on the driver's original of a file that concurrent tasks may update."""
    mirror = MIRROR.get()
    if mirror is None or not path.is_relative_to(mirror.root):
        return function(path, *arguments)
    return cast("T", mirror.call(function, path, *arguments))


def fetch_input(name: str) -> Path:
    """Locate a configured file or model directory, preferring the driver's to this machine's."""
    path = fetch(name, read_only=True)
    return path if path.exists() else Path(name).expanduser()
