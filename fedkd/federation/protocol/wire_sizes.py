"""Sizes in Flower's protobuf format, which ``fedkd check`` forecasts without importing Flower."""

from collections.abc import Sequence
from io import BytesIO

import numpy as np

from fedkd.federation.protocol.fields import Scalar
from fedkd.federation.protocol.release import ARRAYS, METADATA, Release, release_metadata


def reply_bytes(release: Release, request_id: str) -> int:
    """Return the size of the serialized reply that holds a release."""
    arrays = 0
    for name, array in release.arrays.items():
        file = BytesIO()
        np.save(file, array, allow_pickle=False)
        arrays += item_bytes(name, array_bytes(str(array.dtype), array.shape, file.tell()))
    fields = release_metadata(release, request_id).items()
    metadata = sum(item_bytes(name, _scalar_bytes(value)) for name, value in fields)
    return item_bytes(ARRAYS, arrays) + item_bytes(METADATA, metadata)


def array_bytes(
    dtype: str, shape: Sequence[int], data_bytes: int, stype: str = "numpy.ndarray"
) -> int:
    """Return the size of a Flower ``Array``. Protobuf omits the fields that are empty."""
    # A negative size, which only a peer can send, takes 64 bits.
    shape_bytes = sum(_varint_bytes(size % 2**64) for size in shape)
    lengths = len(dtype.encode()), shape_bytes, len(stype.encode()), data_bytes
    return sum(field_bytes(length) for length in lengths if length)


def item_bytes(name: str, value_bytes: int) -> int:
    """Return the size of a named entry of a record. Protobuf omits an empty name."""
    name_bytes = field_bytes(len(name.encode())) if name else 0
    return field_bytes(name_bytes + field_bytes(value_bytes))


def field_bytes(length: int) -> int:
    """Return the size of a protobuf field: a tag, its length and its data."""
    return 1 + _varint_bytes(length) + length


def _scalar_bytes(value: Scalar) -> int:
    """Return the size of a release's metadata value, which is a string or a count."""
    if isinstance(value, str):
        return field_bytes(len(value.encode()))
    return 1 + _varint_bytes(2 * int(value))  # The lowest bit holds the sign.


def _varint_bytes(number: int) -> int:
    """Return the size of a nonnegative integer, at 7 bits per byte."""
    return max(1, (number.bit_length() + 6) // 7)
