"""Memory-mapped files whose arrays can be sent to a worker as a path and an offset."""

import mmap
import os
from pathlib import Path
from typing import Any, Self

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd._utils.remote_files import fetch
from fedkd.errors import DataError


class MappedFile(mmap.mmap):
    """A read-only memory map of a whole file, which remembers its ``path``."""

    path: Path
    _stat: os.stat_result
    _address: int

    def __new__(cls, path: Path) -> Self:
        """Map a file that is not empty."""
        with path.open("rb") as file:
            mapped = super().__new__(cls, file.fileno(), 0, access=mmap.ACCESS_READ)
            mapped._stat = os.fstat(file.fileno())
        mapped.path = path.absolute()
        mapped._address = np.frombuffer(mapped, np.uint8).ctypes.data
        return mapped

    def offset(self, view: AnyArray) -> int:
        """Return the position in the file of a view's first byte. The view may have any shape."""
        return int(view.ctypes.data - self._address)

    def is_current(self) -> bool:
        """Tell whether ``path`` still names the mapped file, which may have been replaced."""
        return self.path.exists() and os.path.samestat(self.path.stat(), self._stat)


def reduce_mapped(value: object) -> tuple[Any, ...] | None:
    """Return pickle's reduction of a mapped file or a contiguous view of it, or else None."""
    if isinstance(value, MappedFile):
        # Pickle reduces the file once, however many views of it there are.
        return (_reopen, (value.path, len(value))) if value.is_current() else (bytes, (value[:],))
    if type(value) is not np.ndarray or not value.flags.c_contiguous or not value.size:
        return None
    owner: object = value
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.obj if isinstance(owner, memoryview) else owner.base
    if not isinstance(owner, MappedFile):
        return None
    return np.ndarray, (value.shape, value.dtype, owner, owner.offset(value))


def _reopen(path: Path, size: int) -> MappedFile:
    local = fetch(path, read_only=True)
    if not local.is_file() or local.stat().st_size != size:
        message = "The file changed during the run. Run the command again."
        raise DataError(message, file=path.name, code="file_changed")
    return MappedFile(local)
