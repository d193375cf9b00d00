"""The exchanges that all tasks share: discover clients, send values and collect replies.

:func:`discover_clients` is a run's first contact, and learns which Flower node is which client. The
other functions split large values and releases into *chunks* that fit in one message.
:mod:`server.steps` builds on them, and :mod:`server.requests` sends each message.
"""

import math
import statistics
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from flwr.app import RecordDict

from fedkd._utils import shared_weights
from fedkd._utils.files import read_json_or_none
from fedkd._utils.logs import is_plain_text
from fedkd.errors import Notice, ReleaseError
from fedkd.federation.protocol.fields import Fields, Scalar
from fedkd.federation.protocol.input_encoding import chunk_bytes, iter_chunks, offered_path
from fedkd.federation.protocol.messages import parse_description, parse_metrics
from fedkd.federation.protocol.release import check_field
from fedkd.federation.releases.replies import MAX_SAMPLES
from fedkd.federation.run_directory import RunDirectory

from .release_store import ReleaseStore
from .requests import Request, RequestDispatcher, require_quorum, wait_for_nodes


def discover_clients(
    dispatcher: RequestDispatcher, names: Collection[str], quorum: int, label_id: str
) -> dict[str, int]:
    """Map Flower nodes to client names and return each client's capped training set size.

    A pretrained teacher whose training set size is unknown gets the median of the others.

    Args:
        dispatcher: Sends the requests.
        names: Names of the expected clients.
        quorum: Minimum number of clients that must reply.
        label_id: Fingerprint of the class names.

    Raises:
        QuorumError: If fewer than ``quorum`` clients connect and send a valid description.
    """
    # Deployed clients come and go at any time, and simulated ones from round to round.
    may_have_changed = dispatcher.availability is not None or dispatcher.folder.round
    if dispatcher.sizes.keys() == set(names) and not may_have_changed:
        return dict(sorted(dispatcher.sizes.items()))
    sizes: dict[str, int] = {}
    if dispatcher.availability is None:
        connected = wait_for_nodes(dispatcher.grid, len(names), quorum)
    else:  # A job has waited for its clients before it started or resumed.
        dispatcher.wait_for_offline(names)
        connected = sorted(dispatcher.online_nodes())
    nodes = {f"node-{node}": node for node in connected}
    dispatcher.nodes.update(nodes)

    def accept(request: Request, content: RecordDict) -> None:
        fields = parse_description(content)
        _check_description(fields, label_id)
        name = str(fields["client"])
        if name not in names or name in sizes:
            message = (
                f"The client name must be one of {sorted(set(names) - set(sizes))}, got $value."
            )
            raise ReleaseError(message, key="client", value=name)
        dispatcher.noise_multipliers[name] = float(fields.get("noise_multiplier", 0))
        sizes[name] = int(fields["num_samples"])
        if fields.get("pretrains") == 0:
            text = f"{name} did not pretrain on the server's labeled data."
            dispatcher.folder.warn(Notice(text, code="pretraining_skipped", clients=[name]))
        if fields.get("sends_statistics") == 0:
            dispatcher.without_statistics.add(name)
        dispatcher.descriptions[name] = fields
        dispatcher.nodes[name] = nodes[request.client]
        dispatcher.folder.log("wire", {"alias": request.client, "client": name})

    # Flower's node IDs are random, so an index keeps request IDs identical across backends.
    requests = [
        Request(node, "query.describe", f"describe/{index}") for index, node in enumerate(nodes)
    ]
    dispatcher.send(requests, accept)
    require_quorum("describe", len(sizes), quorum)
    unknown = sorted(name for name, count in sizes.items() if not count)
    dispatcher.without_size = set(unknown)
    if unknown:
        dispatcher.folder.log("events", {"event": "unknown_sizes", "clients": unknown})
    reported = [count for count in sizes.values() if count]
    median = round(statistics.median(reported)) if reported else 1
    filled = {name: count or median for name, count in sorted(sizes.items())}
    capped = cap_sample_counts(dispatcher.folder, filled)
    dispatcher.outgrown |= {name: count for name, count in sizes.items() if count > capped[name]}
    dispatcher.sizes |= capped
    return capped


def cap_sample_counts(folder: RunDirectory, sample_counts: Mapping[str, int]) -> dict[str, int]:
    """Cap self-reported dataset sizes at the sizes agreed for the deployment.

    The server cannot verify them, so a client could otherwise inflate its aggregation weight.
    """
    agreed = (read_json_or_none(folder.deployment) or {}).get("clients", {})
    capped = {}
    for client, claimed in sample_counts.items():
        capped[client] = min(claimed, agreed.get(client, {}).get("num_samples", claimed))
        if capped[client] < claimed:
            message = (
                f"{client} reported {claimed:,} training samples; "
                f"the agreed {capped[client]:,} are used for weighting instead."
            )
            folder.warn(Notice(message, code="sample_count_capped", client=client))
    return capped


def send_values(  # noqa: PLR0917
    dispatcher: RequestDispatcher,
    requests: Sequence[Request],
    values: Mapping[str, bytes],
    title: str,
    first_fields: Fields,
    source: Path | None = None,
) -> list[str]:
    """Send each client its bytes in chunks, and return the clients that received all of them.

    In a simulation, clients link a large ``source`` instead. The requests, their checks, the ledger
    and the counted bytes are the same, but the chunks arrive empty.

    Args:
        dispatcher: Sends the requests.
        requests: One request per client; each chunk is added to it.
        values: The value of each client, by name.
        title: Progress label.
        first_fields: Further fields of the first request.
        source: The file of the value, or the directory of the student, if all clients get the same.
    """
    size = chunk_bytes(len(requests))
    streams = {data: iter_chunks(data, size) for data in values.values()}  # Equal values share one.
    length = max(map(len, streams), default=0)
    is_large = length >= shared_weights.MIN_SHARED_BYTES
    if not is_large or dispatcher.folder.deployment.is_file():
        source = None

    def accept(request: Request, content: RecordDict) -> None:
        check_field("bytes", parse_metrics(content).get("bytes"), request.fields["stop"])

    failed: set[str] = set()
    with ExitStack() as undo:
        for start in range(0, length, size):
            chunks = {data: next(stream) for data, stream in streams.items() if start < len(data)}
            if source is not None and not start:
                (first,) = chunks.values()
                undo.enter_context(_offer(source, dispatcher.folder.root, str(first["sha256"])))
            extra = {} if start else first_fields
            pending = [
                replace(
                    request,
                    request_id=f"{request.request_id}/{start}",
                    fields={**request.fields, **chunks[values[request.client]], **extra},
                    is_linked=source is not None,
                )
                for request in requests
                if request.client not in failed and values[request.client] in chunks
            ]
            received = dispatcher.send(pending, accept, title)
            failed |= {request.client for request in pending}.difference(received)
    return sorted(values.keys() - failed)


@contextmanager
def _offer(source: Path, root: Path, sha256: str) -> Iterator[None]:
    """Let the simulated clients of the run in ``root`` find a value by its hash during a block."""
    link = offered_path(root, sha256)
    link.unlink(missing_ok=True)  # A killed run may have left it.
    link.symlink_to(source.resolve())
    try:
        yield
    finally:
        link.unlink(missing_ok=True)


def collect_chunks(
    dispatcher: RequestDispatcher,
    store: ReleaseStore,
    queries: Sequence[Request],
    title: str,
    *,
    quorum: int = 0,
    skip: Collection[str] = (),
) -> None:
    """Request all prediction chunks not yet stored. A failed chunk does not exclude its client.

    Args:
        dispatcher: Sends the requests.
        store: Validates and stores the chunks.
        queries: One request per client; each chunk's range and size limit are added to it.
        title: Progress label.
        quorum: Minimum number of clients per chunk; fewer raise ``QuorumError``.
        skip: Clients that are not asked. Their stored chunks still count toward the quorum.
    """
    for chunk in store.chunks:
        start, stop = chunk
        fields: dict[str, Scalar] = {"start": start, "stop": stop, "transfer_id": store.public.id}
        requests = [
            replace(q, request_id=f"{q.request_id}/{start}-{stop}", fields=q.fields | fields)
            for q in queries
            if q.client not in skip
        ]
        stage = f"{title} {start}–{stop}"
        dispatcher.request_chunk(store, chunk, requests, stage)
        delivered = sum(chunk in store.received_chunks(query.client) for query in queries)
        require_quorum(stage, delivered, quorum)


def collect_whole(
    dispatcher: RequestDispatcher, store: ReleaseStore, requests: Sequence[Request], title: str
) -> list[str]:
    """Request a release that fits in one message, and return the clients that have delivered it.

    Args:
        dispatcher: Sends the requests.
        store: Validates and stores the release, as its only chunk.
        requests: One request per client. Those whose reply is already stored are skipped.
        title: Progress label.
    """
    (chunk,) = store.chunks
    dispatcher.request_chunk(store, chunk, requests, title)
    return [request.client for request in requests if store.received_chunks(request.client)]


def collect_replies[Parsed](
    dispatcher: RequestDispatcher,
    requests: Sequence[Request],
    parse: Callable[[RecordDict], Parsed],
    title: str,
) -> dict[str, Parsed]:
    """Return the parsed replies, sorted by client. ``parse`` rejects a reply by raising.

    Args:
        dispatcher: Sends the requests.
        requests: One request per client.
        parse: Validates and converts a reply.
        title: Progress label.
    """
    replies: dict[str, Parsed] = {}

    def accept(request: Request, content: RecordDict) -> None:
        replies[request.client] = parse(content)

    return {client: replies[client] for client in dispatcher.send(requests, accept, title)}


def accept_metrics(request: Request, content: RecordDict) -> None:
    """Check that a client's reply is a valid metrics message, ignoring the values."""
    parse_metrics(content)


def _check_description(fields: dict[str, Scalar], label_id: str) -> None:
    if not {"client", "num_samples", "label_id", "teacher"} <= set(fields):
        message = "$key must contain client, num_samples, label_id and teacher, got $value."
        raise ReleaseError(message, key="description", value=sorted(fields))
    for name, value in fields.items():
        # The name only counts if it is one that the server expects, which may be any text.
        if name != "client" and not is_plain_text(str(value)):
            raise ReleaseError("$key must be plain text, without tags or links.", key=name)
    size = fields["num_samples"]
    if not isinstance(size, int) or not 0 <= size <= MAX_SAMPLES:
        message = f"$key must be an integer between 0 and {MAX_SAMPLES:,}, got $value."
        raise ReleaseError(message, key="num_samples", value=size)
    noise = fields.get("noise_multiplier", 0)
    if isinstance(noise, str | bytes) or not 0 <= noise < math.inf:
        message = "$key must be a non-negative number, got $value."
        raise ReleaseError(message, key="noise_multiplier", value=noise)
    check_field("label_id", fields["label_id"], label_id)
