"""Input types: what a sample is, and how it is read, compared, stored and augmented.

Start at :class:`fedkd.data.types.base.Inputs`, the interface that texts, table rows, images and
arrays implement.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from fedkd._utils.registry import Registry
from fedkd.data.types.base import Inputs
from fedkd.data.types.text import TextPairs, Texts, is_pair

INPUT_TYPES: Registry[Inputs] = Registry(
    "fedkd.inputs",
    Inputs,
    {
        "array": "fedkd.data.types.array:Arrays",
        "image": "fedkd.data.types.image:Images",
        "pair": "fedkd.data.types.text:TextPairs",
        "table": "fedkd.data.types.table:TableRows",
        "text": "fedkd.data.types.text:Texts",
    },
)


def get_input_type(name: str) -> type[Inputs]:
    """Return the registered class, or raise :class:`ScenarioError` for an unknown name."""
    return INPUT_TYPES.require(name, "data.input_type")


def to_inputs(data: Any, key: str = "inputs") -> Inputs:
    """Wrap a list or array as texts, text pairs, table rows or images, judging by its samples."""
    if isinstance(data, Inputs):
        return data
    first = next(iter(data), "")
    if isinstance(first, str) or is_pair(first):
        return (TextPairs if is_pair(first) else Texts).from_python(data, key)
    return get_input_type("table" if np.ndim(first) == 1 else "image").from_python(data, key)


def concat_inputs(parts: Iterable[Sequence[Any]]) -> Inputs:
    """Concatenate inputs with the same schema. Empty parts may have any type."""
    wrapped = list(map(to_inputs, parts)) or [Texts()]
    first, *others = list(filter(len, wrapped)) or wrapped[:1]
    return first.concat(others) if others else first
