"""Close fedkd's own directories to other users and to Git, and keep shared files readable.

Private data are protected at a few roots instead of file by file, so that whatever a plugin or a
library writes there is covered too. The roots are a seed's directory, the snapshots of in-memory
data, the cache, a deployed machine's directory, and a saved private model. Python's temporary
directories are closed already. A directory that the user made is never changed.
"""

import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

from fedkd._utils.disk import raise_if_disk_full
from fedkd._utils.file_access import check_access
from fedkd._utils.files import read_text_or_none, write_text

IGNORE_FILE = ".gitignore"
_IGNORE_ALL = "# Created by fedkd, because this directory has private data.\n*\n"
# A hash, a temporary directory, or a hidden file such as a partial write.
_GENERATED_NAME = re.compile(r"[0-9a-f]{16}.*|tmp\w{8}|\..*")


def make_private_dir(folder: Path) -> None:
    """Create a directory that only its owner can enter and that Git ignores.

    An existing one is closed, since a copy or a zip file may have left it open.
    The caller must know that it is fedkd's own. Missing parents follow the umask.

    Raises:
        FedkdError: If another user has closed it.
    """
    check_access(folder)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    set_mode(folder, stat.S_IMODE(folder.stat().st_mode) & ~0o077)
    with _if_supported():
        if not (folder / IGNORE_FILE).exists():
            write_text(folder / IGNORE_FILE, _IGNORE_ALL)


def is_private_dir(folder: Path) -> bool:
    """Return whether :func:`make_private_dir` has marked a directory, or the one it copies."""
    return read_text_or_none(folder / IGNORE_FILE) == _IGNORE_ALL


def make_private_store(folder: Path) -> None:
    """Like :func:`make_private_dir`, for a directory whose entries fedkd names by their hashes.

    It has a common name such as ``.data``. If it has other entries or is a link, it is therefore
    taken for the user's, and left as it is.
    """
    check_access(folder)
    if is_private_dir(folder) or is_store(folder):
        make_private_dir(folder)


def is_store(folder: Path) -> bool:
    """Return whether a directory is missing, or has only entries with names that fedkd makes up."""
    is_generated = (_GENERATED_NAME.fullmatch(path.name) for path in folder.glob("*"))
    return not folder.is_symlink() and all(is_generated)


def new_directory_mode(parent: Path) -> int:
    """Return the permissions that the umask gives to a new directory in ``parent``.

    ``os.umask`` can only read the mask by changing it, which would affect other threads' files.
    """
    probe = parent / f".{uuid4().hex}.partial"
    probe.mkdir()
    try:
        return stat.S_IMODE(probe.stat().st_mode)
    finally:
        probe.rmdir()


def set_file_modes(folder: Path, *, private: bool) -> None:
    """Make the files below a directory follow the umask, or be for their owner only.

    Libraries choose their own modes: safetensors always uses 0600. Read-only files stay so.
    """
    mode = 0o600 if private else new_directory_mode(folder) & 0o666
    for file in folder.rglob("*"):
        if file.is_file() and not file.is_symlink():
            set_mode(file, mode if file.stat().st_mode & 0o200 else mode & 0o444)


def set_mode(path: Path, mode: int) -> None:
    """Change a path's permissions, if its file system and its owner allow that."""
    with _if_supported():
        if stat.S_IMODE(path.stat().st_mode) != mode:  # A change invalidates the cached hash.
            path.chmod(mode)


@contextmanager
def _if_supported() -> Iterator[None]:
    """Tolerate a read-only mount, another user's directory or a file system without modes."""
    try:
        yield
    except OSError as error:
        raise_if_disk_full(error)
