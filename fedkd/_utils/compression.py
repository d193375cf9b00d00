"""Lossless compression of arrays for messages and temporary files.

As in Blosc and HDF5, a byte shuffle precedes the compressor, here Zstandard: the first bytes of all
values are stored together, then their second bytes, and so on. Unused high bytes of integers then
take almost no space, and the exponents of floats take little.

No state is kept between calls, so a compressed length depends only on the data that it stands for.
"""

import struct

import numpy as np
import pyarrow as pa
from flwr.app import Array

from fedkd.errors import ReleaseError

COMPRESSED = "numpy.ndarray+zstd"  # the serialization type of a compressed Flower array
MIN_BYTES = 1024  # Compressing less saves little, compared with a message's metadata.
_MAX_ITEMSIZE = 8  # Each byte of a value costs the receiver one pass over the data.
_NUMPY = "numpy.ndarray"
_HEADER = struct.Struct("<QB")  # the size of the original data, and of one value


def compress(data: bytes, itemsize: int = 1) -> bytes:
    """Compress any data, which work best if they consist of values of ``itemsize`` bytes.

    >>> data = np.arange(1000).tobytes()
    >>> packed = compress(data, itemsize=8)
    >>> len(packed) < 500, decompress(packed, max_bytes=8000, key="counts") == data
    (True, True)
    """
    itemsize = min(itemsize, _MAX_ITEMSIZE)
    values = np.frombuffer(data, np.uint8)
    shuffled = np.concatenate([values[offset::itemsize] for offset in range(itemsize)])
    frame: bytes = pa.compress(shuffled, "zstd", asbytes=True)
    return _HEADER.pack(len(data), itemsize) + frame


def decompress(data: bytes, max_bytes: int, key: str) -> bytes:
    """Invert :func:`compress` for untrusted data, which cannot expand beyond their declared size.

    Args:
        data: The compressed data.
        max_bytes: The largest size that they may declare. It is checked before any allocation.
        key: Their name in errors.

    Raises:
        ReleaseError: If the data are corrupt, declare too much, or have another size than declared.
    """
    if len(data) <= _HEADER.size:
        raise _corrupt(key)
    size, itemsize = _HEADER.unpack_from(data)
    if size > max_bytes:
        message = f"$key would expand to $value bytes, but the limit is {max_bytes}."
        raise ReleaseError(message, key=key, value=size, code="message_too_large")
    if not 1 <= itemsize <= _MAX_ITEMSIZE:
        raise _corrupt(key)
    try:
        shuffled = pa.decompress(memoryview(data)[_HEADER.size :], size, "zstd", asbytes=True)
    except (OSError, ValueError) as error:
        raise _corrupt(key) from error
    values = np.empty(size, np.uint8)
    for offset, part in enumerate(np.array_split(np.frombuffer(shuffled, np.uint8), itemsize)):
        values[offset::itemsize] = part
    return values.tobytes()


def compress_array(array: Array) -> Array:
    """Compress a Flower array of any shape, unless it is small or would not shrink."""
    if len(array.data) < MIN_BYTES:
        return array
    data = compress(array.data, np.dtype(array.dtype).itemsize)
    if len(data) + len(COMPRESSED) >= len(array.data):
        return array
    return Array(array.dtype, array.shape, COMPRESSED, data)


def decompress_array(array: Array, max_bytes: int, key: str) -> Array:
    """Invert :func:`compress_array`, with the limit and the errors of :func:`decompress`."""
    if array.stype != COMPRESSED:
        return array
    return Array(array.dtype, array.shape, _NUMPY, decompress(array.data, max_bytes, key))


def _corrupt(key: str) -> ReleaseError:
    message = "$key is not compressed data of the size that it declares."
    return ReleaseError(message, key=key, code="invalid_compression")
