"""Gather the ``Outputs`` or ``Scalars`` of a step that sees a client's samples.

These are arrays or named numbers that the server reads per client, and never sums or masks, such as
a topic model's outputs and metrics.

Clients replay these releases at no cost, so the journal does not fix who took part. Each call asks
for what is still missing, and a later round can ask a new client for an earlier step.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np
from flwr.app import RecordDict

from fedkd._utils.files import read_arrays
from fedkd._utils.spool import LazySequence
from fedkd.federation.algorithm import Part, Total
from fedkd.federation.protocol.messages import parse_metrics
from fedkd.federation.releases.base import ArrayRelease
from fedkd.federation.releases.steps import Outputs, Values

from ..context import AnyContext
from ..protocol import collect_chunks, collect_replies, collect_whole
from ..release_store import FileStore
from ..requests import Request, RequestDispatcher


def collect_scalars(
    dispatcher: RequestDispatcher,
    requests: Sequence[Request],
    title: str,
    *checks: Callable[[Mapping[str, float]], None] | None,
) -> Total:
    """Return the numbers of each client whose reply passes the checks."""

    def parse(content: RecordDict) -> Values:
        metrics = parse_metrics(content)
        for check in filter(None, checks):
            check(metrics)
        return {name: np.array(value) for name, value in metrics.items()}

    replies = collect_replies(dispatcher, requests, parse, title)
    return Total(tuple(replies), [Part((c,), values) for c, values in replies.items()])


def collect_outputs(
    context: AnyContext,
    requests: Sequence[Request],
    release: Outputs,
    save_as: str,
    expect: Callable[[str], ArrayRelease] | None,
) -> Total:
    """Store the arrays, and return those of each client that has sent all. They are read on access.

    Args:
        context: The run.
        requests: One request per client.
        release: The step's release.
        save_as: The name of each client's file, to which a chunk adds its first row.
        expect: Returns the declaration for a client, if the schedule lacks some of its sizes.
    """
    public = replace(context.transfer, query_range=(release.rows.start, release.rows.stop))
    files = {public.row_range: save_as}
    if release.is_chunked:
        files = {chunk: f"{save_as}-{chunk[0]:09d}" for chunk in public.chunks}
    kinds = {r.client: expect(r.client) if expect else release.declared for r in requests}
    store = FileStore(context.folder.transfer_predictions, public, context.label_id, files, kinds)
    collect = collect_chunks if release.is_chunked else collect_whole
    collect(context.dispatcher, store, requests, f"collecting {release.declared.kind}")

    def read(client: str) -> Part:
        chunks = [read_arrays(store.path(client, chunk)) for chunk in files]
        return Part((client,), {n: np.concatenate([c[n] for c in chunks]) for n in chunks[0]})

    clients = tuple(client for client in kinds if not store.missing_chunks(client))
    return Total(clients, LazySequence(read, clients))
