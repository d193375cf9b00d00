"""Input types: what a sample is, and how it is read, compared, stored and augmented."""

from __future__ import annotations

from fedkd.inputs.base import Inputs
from fedkd.registry import Registry

INPUT_TYPES: Registry[Inputs] = Registry(
    "fedkd.inputs",
    Inputs,
    {
        "pair": "fedkd.inputs.text:TextPairs",
        "text": "fedkd.inputs.text:Texts",
    },
)
