"""Serve the ``Outputs`` or ``Scalars`` of a step that sees the private samples."""

from __future__ import annotations

import numpy as np
from flwr.app import RecordDict

from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import metrics_content
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases.steps import Outputs
from fedkd.federation.releases.topics import WordCounts

from .classification.steps import requested_rows
from .site import LocalSite


def release_outputs(site: LocalSite, fields: Fields) -> Release | RecordDict:
    """Take the step once, and return its release or the requested chunk of it."""
    release = site.step.release
    if not isinstance(release, Outputs):
        return metrics_content({name: value.item() for name, value in site.outputs().items()})
    if isinstance(release.declared, WordCounts):  # Only the runtime may draw their noise.
        return site.topic_model.release_word_counts(site.queries_id)
    rows = release.rows
    start, stop = requested_rows(fields, rows) if release.is_chunked else (rows.start, rows.stop)
    chunk = slice(start - rows.start, stop - rows.start) if release.is_chunked else slice(None)
    return Release(
        release.declared.kind,
        {name: np.ascontiguousarray(array[chunk]) for name, array in site.outputs().items()},
        site.queries_id,
        site.client.label_id,
        (start, stop),
        mechanism=release.processing,
    )
