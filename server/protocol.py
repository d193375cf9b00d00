"""Protocol steps shared by all tasks."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TypeVar

from flwr.app import RecordDict

from fedkd._utils.files import read_json_or_none
from fedkd.errors import Notice, rejected
from fedkd.protocol.messages import (
    REFUSED,
    REFUSED_CODE,
    REFUSED_KEY,
    Failure,
    Metrics,
    Scalar,
    parse_description,
    parse_metrics,
)
from fedkd.run_directory import RunDirectory

from .requests import Request, RequestDispatcher, require_quorum, wait_for_nodes
from .store import PublicSet, ReleaseStore

MAX_SAMPLES = 10**12
_LONGEST_REASON = 300
Parsed = TypeVar("Parsed")


def discover_clients(
    dispatcher: RequestDispatcher, names: Collection[str], quorum: int, label_id: str
) -> dict[str, int]:
    """Learn which node is which client; return the rows that every client's teacher learned from.

    A teacher that existed before may not know: it counts as the median of the others.

    Args:
        dispatcher: learns the clients' names.
        names: of the clients that take part.
        quorum: clients that are enough.
        label_id: fingerprint of the label list that all must share.
    Raises:
        QuorumError: fewer than ``quorum`` nodes come, or describe themselves well.
    """
    rows: dict[str, int] = {}
    nodes = {f"node-{n}": n for n in wait_for_nodes(dispatcher.grid, len(names), quorum)}
    dispatcher.nodes.update(nodes)

    def accept(request: Request, content: RecordDict) -> None:
        facts = parse_description(content)
        _check_description(facts, label_id)
        name = str(facts["client"])
        if name not in names or name in rows:
            raise rejected("client", name, f"be one of {sorted(set(names) - set(rows))}")
        rows[name] = int(facts["num_samples"])
        dispatcher.nodes[name] = nodes[request.client]
        dispatcher.folder.log("wire", {"alias": request.client, "client": name})

    # Numbered, not named by Flower's random node, so that a request is the same on every engine.
    requests = [
        Request(node, "query.describe", f"describe/{number}") for number, node in enumerate(nodes)
    ]
    dispatcher.send(requests, accept)
    require_quorum("describe", len(rows), quorum)
    known = [count for count in rows.values() if count]
    median = round(statistics.median(known)) if known else 1
    filled = {name: count or median for name, count in sorted(rows.items())}
    return cap_sample_counts(dispatcher.folder, filled)


def cap_sample_counts(folder: RunDirectory, sample_counts: Mapping[str, int]) -> dict[str, int]:
    """Return the private rows that clients claim, and no more than a deployment has agreed on.

    Answers weigh by them, and nobody can count them but their owner.
    """
    agreed = (read_json_or_none(folder.deployment) or {}).get("clients", {})
    limited = {}
    for client, claimed in sample_counts.items():
        limited[client] = min(claimed, agreed.get(client, {}).get("num_samples", claimed))
        if limited[client] < claimed:
            folder.warn(
                f"{client} claims {claimed:,} private rows and counts for the {limited[client]:,} "
                "that were agreed on"
            )
    return limited


def send_public_texts(
    dispatcher: RequestDispatcher, public: PublicSet, clients: Sequence[str]
) -> list[str]:
    """Send the public texts in blocks; return the clients that took all of them."""
    active = list(clients)
    for start, stop in public.chunks:
        fields: dict[str, Scalar] = {
            "set": public.name,
            "start": start,
            "num_samples": len(public),
            "texts": json.dumps(list(public.texts[start:stop]), ensure_ascii=False),
            "transfer_id": public.id,
        }
        requests = [
            Request(
                client,
                "query.send_public_data",
                f"receive/{public.name}/{client}/{start}-{stop}",
                fields,
            )
            for client in active
        ]
        title = f"sending {public.name} rows {start}–{stop}"
        active = dispatcher.send(requests, accept_metrics, title)
    return active


def collect_blocks(
    dispatcher: RequestDispatcher,
    store: ReleaseStore,
    queries: Sequence[Request],
    title: str,
    *,
    quorum: int = 0,
    skip: Collection[str] = (),
) -> None:
    """Request every chunk that a store is missing. A failed chunk does not exclude the client.

    Args:
        dispatcher: Sends the requests.
        store: Validates and stores the chunks.
        queries: One request per client; each chunk's range and size limit are added to it.
        title: Progress label.
        quorum: Minimum number of clients per chunk; fewer raise ``QuorumError``.
        skip: Clients that are not asked. Their stored chunks still count toward the quorum.
    """
    for block in store.chunks:
        start, stop = block
        requests = [
            Request(
                query.client,
                query.message_type,
                f"{query.request_id}/{start}-{stop}",
                query.fields | {"start": start, "stop": stop, "transfer_id": store.public.id},
                store.max_reply_bytes(query.client, block),
            )
            for query in queries
            if query.client not in skip and block not in store.received_chunks(query.client)
        ]
        stage = f"{title} {start}–{stop}"
        dispatcher.request_chunk(store, block, requests, stage)
        delivered = sum(block in store.received_chunks(query.client) for query in queries)
        require_quorum(stage, delivered, quorum)


def collect_replies(
    dispatcher: RequestDispatcher,
    requests: Sequence[Request],
    parse: Callable[[RecordDict], Parsed],
    title: str,
) -> dict[str, Parsed]:
    """Return the parsed replies, sorted by client. ``parse`` rejects a reply by raising."""
    replies: dict[str, Parsed] = {}

    def accept(request: Request, content: RecordDict) -> None:
        replies[request.client] = parse(content)

    return {client: replies[client] for client in dispatcher.send(requests, accept, title)}


def offer_digest(
    dispatcher: RequestDispatcher,
    requests: Sequence[Request],
    parse: Callable[[RecordDict], Metrics],
    title: str,
) -> tuple[dict[str, Metrics], list[str]]:
    """Ask clients to train on a consensus; return their metrics and the clients that declined."""

    def metrics_or_reason(content: RecordDict) -> Metrics | Failure:
        facts = {name: str(v)[:_LONGEST_REASON] for name, v in parse_description(content).items()}
        if REFUSED not in facts:
            return parse(content)
        return Failure(facts[REFUSED], key=facts.get(REFUSED_KEY), code=facts.get(REFUSED_CODE))

    metrics, declined = {}, []
    for client, reply in collect_replies(dispatcher, requests, metrics_or_reason, title).items():
        if isinstance(reply, Failure):
            text = f"{client} learns from no digest: {reply.reason}"
            dispatcher.folder.warn(
                Notice(text, code="consensus_refused", key=reply.key, refusal_code=reply.code)
            )
            declined.append(client)
        else:
            metrics[client] = reply
    return metrics, declined


def accept_metrics(request: Request, content: RecordDict) -> None:
    """Take a reply that holds figures and nothing else."""
    parse_metrics(content)


def _check_description(facts: dict[str, Scalar], label_id: str) -> None:
    if not {"client", "num_samples", "label_id", "teacher"} <= set(facts):
        raise rejected("description", sorted(facts), "hold client, rows, label_id and teacher")
    rows = facts["num_samples"]
    if not isinstance(rows, int) or not 0 <= rows <= MAX_SAMPLES:
        raise rejected("num_samples", rows, f"be a whole number up to {MAX_SAMPLES:,}")
    if facts["label_id"] != label_id:
        raise rejected("label_id", facts["label_id"], f"equal {label_id!r}")
