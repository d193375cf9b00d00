"""The wire format of what the server sends to clients: arrays or a student's weights, in chunks."""

import hashlib
import math
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.fields import Scalar

MAX_BYTES_IN_FLIGHT = 2**28  # summed over all clients
MAX_CHUNK_BYTES = 2**23
_DTYPE = "<f8"
_AXIS_DTYPE = "<u4"


def flatten_arrays(arrays: Any, shapes: Mapping[str, tuple[int, ...]]) -> Float64Array:
    """Concatenate a dictionary of arrays in their declared order, shape (num_values,).

    Raises:
        ReleaseError: If their names or shapes differ from ``shapes``.
    """
    found: object = type(arrays).__name__
    if isinstance(arrays, Mapping):
        found = {name: tuple(np.shape(array)) for name, array in arrays.items()}
    if found != shapes:
        message = f"Expected arrays with the shapes {dict(shapes)}, got $value."
        raise ReleaseError(message, key="arrays", value=found)
    return np.concatenate([np.asarray(arrays[name], _DTYPE).ravel() for name in shapes])


def unpack_arrays(
    data: bytes, shapes: Mapping[str, tuple[int, ...]], dtype: str = _DTYPE
) -> dict[str, Float64Array]:
    """Split the untrusted bytes of :func:`flatten_arrays` into read-only arrays.

    They have no header, so the sender controls nothing but the values.

    Raises:
        ReleaseError: If there are too many or too few values, or one is not finite.

    Example:
        >>> unpack_arrays(flatten_arrays({"x": [1, 2]}, {"x": (2,)}).tobytes(), {"x": (2,)})
        {'x': array([1., 2.])}
    """
    sizes = [math.prod(shape) for shape in shapes.values()]
    if len(data) != np.dtype(dtype).itemsize * sum(sizes):
        raise ReleaseError("$key does not match the declared arrays.", key="size", value=len(data))
    values = np.frombuffer(data, dtype)
    if values.dtype.kind == "f":  # Text stays in bytes.
        values = values.astype(_DTYPE, copy=False)
    if not np.isfinite(values).all():
        raise ReleaseError("The $key contain NaN or infinity.", key="arrays", code="not_finite")
    parts = np.split(values, np.cumsum(sizes)[:-1])
    return {name: part.reshape(shapes[name]) for name, part in zip(shapes, parts, strict=True)}


def pack_shapes(shapes: Mapping[str, tuple[int, ...]]) -> bytes:
    """Return the header of arrays whose sizes the sender chooses."""
    return np.array([size for shape in shapes.values() for size in shape], _AXIS_DTYPE).tobytes()


def unpack_shapes(
    data: bytes, largest: Mapping[str, tuple[int, ...]]
) -> tuple[dict[str, tuple[int, ...]], bytes]:
    """Split untrusted bytes into the shapes of :func:`pack_shapes` and the rest.

    Raises:
        ReleaseError: If an axis is missing, empty or longer than in ``largest``.

    Example:
        >>> unpack_shapes(pack_shapes({"x": (2, 3)}) + b"rest", {"x": (2, 9)})
        ({'x': (2, 3)}, b'rest')
    """
    length = len(pack_shapes(largest))
    sizes = iter(np.frombuffer(data[:length].ljust(length, b"\0"), _AXIS_DTYPE).tolist())
    shapes = {name: tuple(islice(sizes, len(shape))) for name, shape in largest.items()}
    for name, shape in shapes.items():
        if not all(0 < size <= limit for size, limit in zip(shape, largest[name], strict=True)):
            message = f"$key must be nonempty and at most {largest[name]}, got $value."
            raise ReleaseError(message, key=f"{name}.shape", value=shape)
    return shapes, data[length:]


def chunk_bytes(num_clients: int) -> int:
    """Return the size of the chunks in which a value goes to this many clients."""
    return min(MAX_CHUNK_BYTES, MAX_BYTES_IN_FLIGHT // max(num_clients, 1))


def offered_path(root: Path, sha256: str) -> Path:
    """Return where the simulated clients of the run in ``root`` find a value that they link."""
    return root / f".{sha256}.offered"


def iter_chunks(data: bytes, size: int) -> Iterator[dict[str, Scalar]]:
    """Yield request fields that carry a value in chunks of at most ``size`` bytes.

    Each ``block`` is ``data[start:stop]``, so ``stop`` tells the last chunk even while its block is
    compressed. The fields ``size`` and ``sha256`` describe the whole value.

    Example:
        >>> [(chunk["block"], chunk["stop"]) for chunk in iter_chunks(b"abc", 2)]
        [(b'ab', 2), (b'c', 3)]
    """
    sha256 = hashlib.sha256(data).hexdigest()
    for start in range(0, len(data), size):
        stop = min(start + size, len(data))
        yield {
            "size": len(data),
            "sha256": sha256,
            "start": start,
            "stop": stop,
            "block": data[start:stop],
        }
