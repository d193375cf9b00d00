"""Read the metadata that an earlier release saved with a student or topic model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def upgrade_metadata(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the contents of a ``fedkd.json`` as this release would write them.

    Every loader reads the result, so none needs to know an earlier form. No file is changed.

    Example:
        >>> upgrade_metadata({"kind": "module"})
        {'kind': 'module', 'max_batch_size': 64}
    """
    values = dict(stored)
    if values["kind"] == "module":  # 0.8.0 did not save the limit.
        values.setdefault("max_batch_size", 64)
    return values
