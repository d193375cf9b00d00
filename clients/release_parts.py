"""Read which part of a step's release a request asks for, and cut it from the arrays.

The server requests outputs with one row per query in *chunks*, ranges of rows that fit in a
message. The range is untrusted, so it must lie within the rows that the schedule gives the step.
"""

from collections.abc import Callable

import numpy as np

from fedkd.errors import ReleaseError
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.release import Release, RowRange
from fedkd.federation.releases.base import Arrays
from fedkd.federation.releases.steps import Outputs
from fedkd.federation.step import Step

from .client import Client


def requested_rows(fields: Fields, rows: range) -> RowRange:
    """Return the chunk in a request, or raise ``ReleaseError`` unless it is within ``rows``."""
    start = int(fields["start"])
    stop = int(fields["stop"])
    if not rows.start <= start < stop <= rows.stop:
        message = f"This step's queries are samples {rows.start}–{rows.stop}, not $value."
        raise ReleaseError(message, key="row_range", value=(start, stop))
    return start, stop


def is_masked(is_required: bool, step: Step, fields: Fields) -> bool:
    """Return whether a request is part of a secure sum.

    If masks are required and the request has no terms for them, this raises ``ReleaseError``. The
    server could otherwise bypass secure aggregation by asking for the plain values.
    """
    if is_required and "terms" not in fields:
        message = "This client requires secure aggregation, and refuses to send $value alone."
        raise ReleaseError(message, key="query", value=step.name)
    return "terms" in fields


def release_chunk(
    client: Client, release: Outputs, fields: Fields, compute: Callable[[], Arrays]
) -> Release:
    """Return the requested chunk of a step's outputs, or all if they have no row per query.

    Args:
        client: The client.
        release: The step's release.
        fields: The request, whose ``transfer_id`` has been checked.
        compute: Returns all arrays. It is only called for a valid request.
    """
    rows = release.rows
    start, stop = requested_rows(fields, rows) if release.is_chunked else (rows.start, rows.stop)
    chunk = slice(start - rows.start, stop - rows.start) if release.is_chunked else slice(None)
    return Release(
        release.declared.kind,
        {name: np.ascontiguousarray(array[chunk]) for name, array in compute().items()},
        str(fields["transfer_id"]),
        client.label_id,
        (start, stop),
        mechanism=release.processing,
    )
