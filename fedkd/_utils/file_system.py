"""A check that a directory's file system has links, locks and memory maps."""

from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from fedkd._utils.file_access import check_access
from fedkd._utils.files import write_text
from fedkd._utils.locks import file_lock
from fedkd.errors import FedkdError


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
