"""Checks that a path can be read or written, with errors that name the cause."""

import glob
import os
from pathlib import Path
from stat import S_ISREG
from tempfile import TemporaryFile

from fedkd._utils.disk import (
    raise_if_disk_full,
)
from fedkd.errors import FedkdError, closest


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


def exists(path: Path) -> bool:
    """Return whether a path exists, or raise ``OSError`` if the file system cannot tell.

    ``Path.exists`` and ``Path.is_file`` return False after any error. A ledger
    on a failing network drive would then look like an unspent budget.
    """
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def is_file(path: Path) -> bool:
    """Return whether a path is a regular file, with the same errors as :func:`exists`."""
    try:
        return S_ISREG(path.stat().st_mode)
    except FileNotFoundError, NotADirectoryError:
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


def is_foreign(file: Path, signature: str) -> bool:
    """Return whether a path exists without the text that fedkd puts into its file of that name."""
    return file.exists() and not (file.is_file() and signature.encode() in file.read_bytes())


def foreign_file_error(path: Path, hint: str) -> FedkdError:
    """Return the error for a user's file or directory that is in the way of an output."""
    message = "Cannot replace $value, which fedkd did not write."
    return FedkdError(message, value=str(path), code="foreign_files", hint=hint)
