"""The kinds of generator by name, and the reading of a generator from untrusted bytes.

A plugin file or an installed package can add more kinds.
"""

import json
import math

import numpy as np

from fedkd._utils.registry import Registry
from fedkd.errors import DataError, ReleaseError
from fedkd.generators.base import MAX_VALUES, WARNING_KEY, Generator, GeneratorKind

# Without public data, a scenario gets the first of these that suits it.
GENERATORS = Registry(
    "fedkd.generators",
    GeneratorKind,
    {
        "table": "fedkd.generators.tables.kind:TableKind",
        "embeddings": "fedkd.generators.embeddings:EmbeddingKind",
        "text": "fedkd.generators.texts:TextKind",
        "hashed_text": "fedkd.generators.hashed_texts:HashedTextKind",
        "class_sums": "fedkd.generators.prototypes:ClassSumKind",
    },
)
MAX_HEADER_BYTES = 2**24  # It holds a table's schema, with about 120 bytes per column.
MAX_GENERATOR_BYTES = MAX_HEADER_BYTES + 4 * MAX_VALUES


def find_by_statistic(name: str) -> type[GeneratorKind] | None:
    """Return the kind that is fitted to the statistic with this name, or None.

    >>> find_by_statistic("table_statistics").name
    'table'
    """
    for kind in GENERATORS.built_in().values():
        if kind.statistic == name:
            return kind
    found = GENERATORS.find(name)
    return found if found is not None and found.statistic == name else None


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
