"""Request LELP pseudo-subclass probabilities or embeddings after the class probabilities."""

from __future__ import annotations

from collections.abc import Sequence

from fedkd.federation.protocol.fields import Scalar
from fedkd.methods.subclass.query import FollowUpQuery, encode_membership

from ..protocol import accept_metrics, collect_chunks
from ..requests import Request, RequestDispatcher
from ..store import not_stored_error
from .store import FollowUpStore, PredictionStore


def request_follow_ups(
    dispatcher: RequestDispatcher,
    predictions: PredictionStore,
    queries: Sequence[FollowUpQuery],
    clients: Sequence[str],
    quorum: int,
) -> None:
    """Request and store the teacher embeddings or LELP pseudo-subclass probabilities needed.

    Args:
        dispatcher: Sends the requests.
        predictions: The store of the transfer set predictions, next to which replies are saved.
        queries: The outputs that the methods need.
        clients: Names of the clients to ask.
        quorum: Minimum number of clients that must reply.

    Raises:
        QuorumError: If too few clients deliver a chunk. Resuming requests only the missing chunks.
    """
    for query in {query.name: query for query in queries}.values():
        store = FollowUpStore(
            predictions.folder,
            predictions.public,
            predictions.label_id,
            predictions.num_classes,
            query,
        )
        unfinished = [client for client in clients if store.missing_chunks(client)]
        if dispatcher.folder.origin.is_file():
            if len(unfinished) == len(clients):
                raise not_stored_error(f"{query.kind} for this method and set of clients")
            continue
        failed = set(unfinished) - set(_send_consensus(dispatcher, store, unfinished))
        name = query.name
        kind = query.kind
        fields: dict[str, Scalar] = {**query.split.to_fields(), "kind": kind, "name": name}
        requests = [Request(c, "query.follow_up", f"further/{name}/{c}", fields) for c in clients]
        title = f"{kind} for transfer samples"
        collect_chunks(dispatcher, store, requests, title, quorum=quorum, skip=failed)
        for client in clients:
            store.fill_missing(client)


def _send_consensus(
    dispatcher: RequestDispatcher, store: FollowUpStore, clients: Sequence[str]
) -> list[str]:
    """Send the aggregated soft labels in chunks; return the clients that received them all."""
    active = list(clients)
    query = store.query
    for start, stop in store.public.chunks:
        fields: dict[str, Scalar] = {
            "name": query.name,
            "start": start,
            "membership": encode_membership(query.membership[start:stop]),
        }
        requests = [
            Request(client, "query.send_consensus", f"agree/{query.name}/{client}/{start}", fields)
            for client in active
        ]
        title = f"sending the consensus for samples {start}–{stop}"
        active = dispatcher.send(requests, accept_metrics, title)
    return active
