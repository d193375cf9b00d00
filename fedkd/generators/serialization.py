"""Read a generator from untrusted bytes."""

from __future__ import annotations

import json
import math

import numpy as np

from fedkd.errors import DataError, ReleaseError
from fedkd.generators.base import MAX_VALUES, WARNING_KEY, Generator
from fedkd.generators.registry import GENERATORS

MAX_HEADER_BYTES = 2**21
MAX_GENERATOR_BYTES = MAX_HEADER_BYTES + 4 * MAX_VALUES


def load_generator(data: bytes) -> Generator:
    """Invert :meth:`Generator.to_bytes`, without executing anything in ``data``.

    The caller should compare ``generator.kind`` with the schema and classes that it expects.

    Raises:
        ReleaseError: If the bytes are too many, or are not a valid generator.
    """
    try:
        return _parse(data)
    except (ValueError, TypeError, LookupError, OverflowError, RecursionError, DataError) as error:
        message = f"The generator is invalid: {str(error)[:200]}"
        raise ReleaseError(message, code="invalid_generator") from error


def _parse(data: bytes) -> Generator:
    end = data.find(b"\n", 0, MAX_HEADER_BYTES)
    if end < 0 or len(data) > MAX_GENERATOR_BYTES:
        raise ValueError("it is too large or has no header.")
    name, fields = json.loads(data[:end])
    kind_type = GENERATORS.find(str(name))
    if kind_type is None or not kind_type.has_sampler:
        raise ValueError("its kind is unknown.")
    fields = {**fields}
    warning = fields.pop(WARNING_KEY, "")
    kind = kind_type.from_dict(fields)
    if warning not in ("", kind.file_warning):
        raise ValueError("its header has an unknown warning.")
    shapes = kind.parameter_shapes
    stops = np.cumsum([math.prod(shape) for shape in shapes.values()])
    values = np.frombuffer(data, "<f4", offset=end + 1)
    if len(values) != stops[-1] or not np.isfinite(values).all():
        raise ValueError(f"it must have {stops[-1]} finite parameters.")
    parts = zip(shapes, np.split(values.astype(np.float64), stops[:-1]), strict=True)
    return kind.build({key: part.reshape(shapes[key]) for key, part in parts})
