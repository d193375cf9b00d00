"""Process the arrays of many clients with only one client's in memory."""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import IO, Any

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd._utils.compression import compress, decompress


class VectorSpool:
    """Named vectors, which are compressed into a temporary ``file``."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        # The offset, the stored and original size, and the dtype
        self._extents: dict[str, tuple[int, int, int, str]] = {}

    def write(self, name: str, values: AnyArray) -> None:
        """Store a vector of shape (num_values,)."""
        data = compress(values.tobytes(), values.itemsize)
        offset = self._file.seek(0, os.SEEK_END)
        self._file.write(data)
        self._extents[name] = (offset, len(data), values.nbytes, values.dtype.str)

    def read(self, name: str) -> AnyArray:
        """Return a stored vector, shape (num_values,), which is read-only."""
        offset, length, size, dtype = self._extents[name]
        self._file.seek(offset)
        return np.frombuffer(decompress(self._file.read(length), size, name), dtype)


@dataclass(frozen=True)
class LazySequence[T](Sequence[T]):
    """Like ``[load(key) for key in keys]``, but each access loads its item, and none is kept.

    >>> lengths = LazySequence(len, ["a", "bb", "ccc"])
    >>> lengths[0], list(lengths[1:])
    (1, [2, 3])
    """

    load: Callable[[Any], T]
    keys: Sequence[Any]

    def __len__(self) -> int:
        return len(self.keys)

    def __iter__(self) -> Iterator[T]:
        return map(self.load, self.keys)

    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return LazySequence(self.load, self.keys[index])
        return self.load(self.keys[index])


@dataclass(frozen=True, eq=False)
class LazyMapping[T](Mapping[str, T]):
    """A mapping that calls one of its ``loaders`` on each access, and keeps no value."""

    loaders: Mapping[str, Callable[[], T]]

    def __len__(self) -> int:
        return len(self.loaders)

    def __iter__(self) -> Iterator[str]:
        return iter(self.loaders)

    def __getitem__(self, key: str) -> T:
        return self.loaders[key]()
