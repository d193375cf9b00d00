"""Follow-up questions: subclasses or embeddings, once the label probabilities are in."""

from __future__ import annotations

from collections.abc import Sequence

from fedkd.protocol.messages import Scalar
from fedkd.subclass.query import FollowUpQuery, encode_membership

from ..protocol import accept_metrics, collect_blocks
from ..requests import Request, RequestDispatcher
from .store import FollowUpStore, PredictionStore


def request_follow_ups(
    dispatcher: RequestDispatcher,
    probabilities: PredictionStore,
    queries: Sequence[FollowUpQuery],
    clients: Sequence[str],
    quorum: int,
) -> None:
    """Ask every client each different question, after telling it the consensus of all.

    Args:
        dispatcher: sends the requests.
        probabilities: where the clients' answers on the transfer set are; answers to a question
            come to lie beside them, under its name.
        queries: what the methods want to know.
        clients: those whose answers are in the intake.
        quorum: how many of them must answer for each block.
    Raises:
        QuorumError: too few clients answer; the same run then asks only for what is missing.
    """
    for question in {question.name: question for question in queries}.values():
        store = FollowUpStore(
            probabilities.folder,
            probabilities.public,
            probabilities.label_id,
            probabilities.num_classes,
            question,
        )
        unfinished = [client for client in clients if store.missing_chunks(client)]
        failed = set(unfinished) - set(_send_consensus(dispatcher, store, unfinished))
        name, kind = question.name, question.kind
        fields: dict[str, Scalar] = {**question.split.to_fields(), "kind": kind, "name": name}
        queries_ = [Request(p, "query.follow_up", f"further/{name}/{p}", fields) for p in clients]
        title = f"{kind} for transfer rows"
        collect_blocks(dispatcher, store, queries_, title, quorum=quorum, skip=failed)
        for client in clients:
            store.fill_missing(client)


def _send_consensus(
    dispatcher: RequestDispatcher, store: FollowUpStore, clients: Sequence[str]
) -> list[str]:
    """Send the consensus in blocks; return the clients that took all of it."""
    active, question = list(clients), store.query
    for start, stop in store.public.chunks:
        fields: dict[str, Scalar] = {
            "name": question.name,
            "start": start,
            "membership": encode_membership(question.membership[start:stop]),
        }
        requests = [
            Request(
                client, "query.send_consensus", f"agree/{question.name}/{client}/{start}", fields
            )
            for client in active
        ]
        title = f"telling the consensus on rows {start}–{stop}"
        active = dispatcher.send(requests, accept_metrics, title)
    return active
