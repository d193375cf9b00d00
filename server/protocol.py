"""Protocol steps shared by all tasks."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TypeVar

from flwr.app import RecordDict

from fedkd.errors import Notice, rejected
from fedkd.files import read_json_or_none
from fedkd.protocol.messages import (
    REFUSED,
    REFUSED_CODE,
    REFUSED_KEY,
    Failure,
    Figures,
    Scalar,
    description_facts,
    metrics_figures,
)
from fedkd.run_folder import RunFolder

from .requests import Request, RequestDispatcher, require_quorum, wait_for_nodes
from .store import PublicSet, ReleaseStore

MOST_ROWS = 10**12
_LONGEST_REASON = 300
Parsed = TypeVar("Parsed")


def describe_parties(
    dispatcher: RequestDispatcher, names: Collection[str], quorum: int, label_id: str
) -> dict[str, int]:
    """Learn which node is which party; return the rows that every party's teacher learnt from.

    A teacher that existed before may not know: it counts as the median of the others.

    Args:
        dispatcher: learns the parties' names.
        names: of the parties that take part.
        quorum: parties that are enough.
        label_id: fingerprint of the label list that all must share.
    Raises:
        QuorumError: fewer than ``quorum`` nodes come, or describe themselves well.
    """
    rows: dict[str, int] = {}
    nodes = {f"node-{n}": n for n in wait_for_nodes(dispatcher.grid, len(names), quorum)}
    dispatcher.nodes.update(nodes)

    def accept(request: Request, content: RecordDict) -> None:
        facts = description_facts(content)
        _check_description(facts, label_id)
        name = str(facts["party"])
        if name not in names or name in rows:
            raise rejected("party", name, f"be one of {sorted(set(names) - set(rows))}")
        rows[name] = int(facts["rows"])
        dispatcher.nodes[name] = nodes[request.party]
        dispatcher.folder.log("wire", {"alias": request.party, "party": name})

    # Numbered, not named by Flower's random node, so that a request is the same on every engine.
    requests = [
        Request(node, "query.describe", f"describe/{number}") for number, node in enumerate(nodes)
    ]
    dispatcher.ask(requests, accept)
    require_quorum("describe", len(rows), quorum)
    known = [count for count in rows.values() if count]
    median = round(statistics.median(known)) if known else 1
    filled = {name: count or median for name, count in sorted(rows.items())}
    return limit_rows(dispatcher.folder, filled)


def limit_rows(folder: RunFolder, rows: Mapping[str, int]) -> dict[str, int]:
    """Return the private rows that parties claim, and no more than a deployment has agreed on.

    Answers weigh by them, and nobody can count them but their owner.
    """
    agreed = (read_json_or_none(folder.deployment) or {}).get("parties", {})
    limited = {}
    for party, claimed in rows.items():
        limited[party] = min(claimed, agreed.get(party, {}).get("rows", claimed))
        if limited[party] < claimed:
            folder.warn(
                f"{party} claims {claimed:,} private rows and counts for the {limited[party]:,} "
                "that were agreed on"
            )
    return limited


def deliver_texts(
    dispatcher: RequestDispatcher, public: PublicSet, parties: Sequence[str]
) -> list[str]:
    """Send the public texts in blocks; return the parties that took all of them."""
    active = list(parties)
    for start, stop in public.blocks:
        fields: dict[str, Scalar] = {
            "set": public.name,
            "start": start,
            "rows": len(public),
            "texts": json.dumps(list(public.texts[start:stop]), ensure_ascii=False),
            "transfer_id": public.id,
        }
        requests = [
            Request(party, "query.receive", f"receive/{public.name}/{party}/{start}-{stop}", fields)
            for party in active
        ]
        title = f"sending {public.name} rows {start}–{stop}"
        active = dispatcher.ask(requests, accept_figures, title)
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
    for block in store.blocks:
        start, stop = block
        requests = [
            Request(
                query.party,
                query.message_type,
                f"{query.identifier}/{start}-{stop}",
                query.fields | {"start": start, "stop": stop, "transfer_id": store.public.id},
                store.reply_limit(query.party, block),
            )
            for query in queries
            if query.party not in skip and block not in store.delivered_blocks(query.party)
        ]
        stage = f"{title} {start}–{stop}"
        dispatcher.ask_for_block(store, block, requests, stage)
        delivered = sum(block in store.delivered_blocks(query.party) for query in queries)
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
        replies[request.party] = parse(content)

    return {party: replies[party] for party in dispatcher.ask(requests, accept, title)}


def offer_digest(
    dispatcher: RequestDispatcher,
    requests: Sequence[Request],
    parse: Callable[[RecordDict], Figures],
    title: str,
) -> tuple[dict[str, Figures], list[str]]:
    """Ask clients to train on a consensus; return their metrics and the clients that declined."""

    def metrics_or_reason(content: RecordDict) -> Figures | Failure:
        facts = {name: str(v)[:_LONGEST_REASON] for name, v in description_facts(content).items()}
        if REFUSED not in facts:
            return parse(content)
        return Failure(facts[REFUSED], key=facts.get(REFUSED_KEY), code=facts.get(REFUSED_CODE))

    metrics, declined = {}, []
    for party, reply in collect_replies(dispatcher, requests, metrics_or_reason, title).items():
        if isinstance(reply, Failure):
            text = f"{party} learns from no digest: {reply.reason}"
            dispatcher.folder.warn(
                Notice(text, code="consensus_refused", key=reply.key, refusal_code=reply.code)
            )
            declined.append(party)
        else:
            metrics[party] = reply
    return metrics, declined


def accept_figures(request: Request, content: RecordDict) -> None:
    """Take a reply that holds figures and nothing else."""
    metrics_figures(content)


def _check_description(facts: dict[str, Scalar], label_id: str) -> None:
    if not {"party", "rows", "label_id", "teacher"} <= set(facts):
        raise rejected("description", sorted(facts), "hold party, rows, label_id and teacher")
    rows = facts["rows"]
    if not isinstance(rows, int) or not 0 <= rows <= MOST_ROWS:
        raise rejected("rows", rows, f"be a whole number up to {MOST_ROWS:,}")
    if facts["label_id"] != label_id:
        raise rejected("label_id", facts["label_id"], f"equal {label_id!r}")
