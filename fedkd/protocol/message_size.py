"""How many bytes a release takes on the wire, reckoned without Flower and without its values.

A message is a tree of protobuf fields (https://protobuf.dev/programming-guides/encoding/): each has
its number, in a byte, the length of what it holds, and that.
"""

from __future__ import annotations

from collections.abc import Mapping
from io import BytesIO

import numpy as np

from fedkd.arrays import GenericArray
from fedkd.protocol.messages import ARRAYS, FACTS, Scalar, release_facts
from fedkd.protocol.release import Release

_TYPE = len("numpy.ndarray")  # what Flower calls the form of an array's bytes


def release_size(release: Release, request_id: str) -> int:
    """Return the bytes that :func:`~fedkd._flower.serde.content_bytes` gives of a release."""
    arrays = sum(_entry(name, _array(values)) for name, values in release.arrays.items())
    facts = release_facts(release, request_id)
    return _entry(ARRAYS, arrays) + _entry(FACTS, _scalars(facts))


def _scalars(facts: Mapping[str, Scalar]) -> int:
    """Return the bytes of texts and whole numbers by name."""
    return sum(
        _entry(name, _text(value) if isinstance(value, str) else 1 + _number(2 * int(value)))
        for name, value in facts.items()
    )


def _array(values: GenericArray) -> int:
    """Return the bytes of an array: its dtype, shape and form, and the npy file that it is in."""
    header = BytesIO()
    facts = np.lib.format.header_data_from_array_1_0(values)
    np.lib.format.write_array_header_1_0(header, facts)
    shape = _field(sum(map(_number, values.shape)))
    return _text(values.dtype.name) + shape + _field(_TYPE) + _field(header.tell() + values.nbytes)


def _entry(name: str, size: int) -> int:
    """Return the bytes of a name and a value of so many bytes, as an entry of a table."""
    return _field(_text(name) + _field(size))


def _text(text: str) -> int:
    return _field(len(text.encode()))


def _field(size: int) -> int:
    return 1 + _number(size) + size


def _number(value: int) -> int:
    """Return the bytes of a number of at least 0, of which each holds seven bits."""
    return max(1, -(-value.bit_length() // 7))
