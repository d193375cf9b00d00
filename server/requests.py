"""Requests to the clients: sent, checked, repeated where a reply is no use, and written down."""

from __future__ import annotations

import logging
import re
import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import islice

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from fedkd._flower.serde import content_bytes, encode_content
from fedkd._utils.progress import Progress
from fedkd.errors import (
    BudgetError,
    LedgerError,
    Notice,
    PolicyError,
    QuorumError,
    ReleaseError,
    expected,
    rejected,
)
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.ledger import (
    LEDGER_FILE,
    LedgerEntry,
    comparable_fields,
    metrics_entry,
    open_ledger,
    release_entry,
)
from fedkd.protocol.messages import (
    METADATA,
    ROUND,
    Failure,
    Scalar,
    check_reply,
    get_metric_names,
    parse_description,
    parse_release,
    read_refusal,
    request_content,
)
from fedkd.protocol.receipts import (
    ClientRegistry,
    EntrySigner,
    Receipt,
    detach_receipt,
    read_client_registry,
)
from fedkd.protocol.release import RowRange
from fedkd.report.formatting import join_words
from fedkd.requests import REQUESTS, request_kind
from fedkd.run_directory import RunDirectory, run_name

from .store import ReleaseStore

logger = logging.getLogger(__name__)

NODE_WAIT_SECONDS = 120.0
_MAX_REASONS, _LONGEST_REASON = 3, 1000
_TIMEOUT = Failure("no reply within the deadline", code="timeout")
ReplyHandler = Callable[["Request", RecordDict], Callable[[], None] | None]
"""Checks a reply and may return what stores it, once the reply stands in the ledger."""


@dataclass(frozen=True)
class Request:
    """One question to one client.

    Attributes:
        client: the client's name, or its node's until the client has described itself.
        message_type: one that :data:`fedkd.requests.REQUESTS` knows.
        request_id: names the request across repetitions and restarts.
        fields: what the client needs to know to answer.
        max_reply_bytes: the most bytes that the reply may have.
    """

    client: str
    message_type: str
    request_id: str
    fields: dict[str, Scalar] = field(default_factory=dict)
    max_reply_bytes: int = 65_536

    def at_round(self, number: int) -> Request:
        """Return the request as one of several rounds makes it; the first round's says nothing."""
        if not number:
            return self
        identifier = f"{self.request_id}/round-{number}"
        return replace(self, request_id=identifier, fields={**self.fields, ROUND: number})


@dataclass
class RequestDispatcher:
    """Sends the requests of one run and keeps the server's records of them.

    Every content that goes out or comes in is counted in the run folder's ``wire.jsonl``, every
    accepted reply stands in ``ledger.jsonl`` and every other one in ``events.jsonl``.

    Attributes:
        grid: Flower's way to the clients.
        folder: the run folder.
        retries: attempts after the first.
        timeout: seconds that the clients have for one attempt.
        backoff: seconds before the second attempt, twice as many before each further one.
        nodes: the Flower node of each client.
        registry: the clients of a deployment, which sign their replies. None in a simulation.
    """

    grid: Grid
    folder: RunDirectory
    retries: int
    timeout: float
    backoff: float = 0.0
    nodes: dict[str, int] = field(default_factory=dict)
    registry: ClientRegistry | None = field(init=False)
    _out_of_budget: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        """Read who takes part on real machines."""
        self.registry = read_client_registry(self.folder)

    def send(
        self, requests: Sequence[Request], accept: ReplyHandler, title: str | None = None
    ) -> list[str]:
        """Send requests, hand each usable reply to ``accept``, and return who gave one, by name.

        A reply is unusable where Flower reports an error, the client refuses, it is not what
        :func:`~fedkd.protocol.messages.check_reply` wants, nobody known has signed it, or
        ``accept`` raises anything. The reason is told to the client with the next attempt.
        What a client's policy forbids is not asked again, and a client whose budget is spent is asked
        for nothing more that would cost any. ``title`` names the progress; None shows none.
        """
        answered: list[str] = []
        requests = [request.at_round(self.folder.round or 0) for request in requests]
        waiting = [request for request in requests if not self._would_overspend(request)]
        reasons: dict[str, Failure] = {}
        with Progress(title, len(requests)) as progress:

            def accept_one(request: Request, content: RecordDict) -> Callable[[], None] | None:
                store = accept(request, content)
                progress.advance(postfix=request.client)
                return store

            for attempt in range(self.retries + 1):
                if not waiting:
                    break
                if attempt:
                    time.sleep(self.backoff * 2 ** (attempt - 1))
                reasons = self._attempt(waiting, reasons, attempt, accept_one)
                answered += [r.client for r in waiting if r.request_id not in reasons]
                failed = [r for r in waiting if r.request_id in reasons]
                waiting = [r for r in failed if not self._is_final(r, reasons[r.request_id])]
        return sorted(answered)

    def request_chunk(
        self, store: ReleaseStore, row_range: RowRange, requests: Sequence[Request], title: str
    ) -> None:
        """Ask for releases about one block of rows, and store those that pass the store's check.

        Args:
            store: checks and keeps them.
            row_range: the block.
            requests: one for each client that is asked.
            title: names the progress.
        """

        def accept(request: Request, content: RecordDict) -> Callable[[], None]:
            release = parse_release(content, request.request_id)
            store.check(request.client, release, row_range)
            return partial(store.add, request.client, release, row_range)

        self.send(requests, accept, title)

    @property
    def out_of_budget(self) -> frozenset[str]:
        """Clients that have answered as much as their budgets allow."""
        return frozenset(self._out_of_budget)

    def mark_out_of_budget(self, clients: Iterable[str]) -> None:
        """Count clients as out of budget that were so before the run stopped."""
        self._out_of_budget.update(clients)

    def _would_overspend(self, request: Request) -> bool:
        rules = REQUESTS[request_kind(request.message_type)]
        return rules.spends_budget and request.client in self._out_of_budget

    def _is_final(self, request: Request, failure: Failure) -> bool:
        """Whether asking again is no use; a client that ran out of budget is remembered."""
        if failure.error == BudgetError.__name__ and request.client not in self._out_of_budget:
            self._out_of_budget.add(request.client)
            self.folder.log(
                "events",
                {
                    "event": "client asked for no more releases",
                    "client": request.client,
                    "request": request.request_id,
                    **asdict(failure),
                },
            )
            self.folder.warn(Notice(f"{request.client} {failure.reason}", code="budget_exhausted"))
        return failure.error in (BudgetError.__name__, PolicyError.__name__)

    def _attempt(
        self,
        requests: Sequence[Request],
        last: dict[str, Failure],
        attempt: int,
        accept: ReplyHandler,
    ) -> dict[str, Failure]:
        """Send every request once; return why replies are missing or no use, by identifier."""
        messages = [self._message(r, attempt, last.get(r.request_id)) for r in requests]
        reasons = {request.request_id: _TIMEOUT for request in requests}
        replies = self.grid.send_and_receive(messages, timeout=self.timeout)
        # An error made by the SuperLink bears no node: only the message tells whose it is.
        pairs = zip(messages, requests, strict=True)
        pending = {message.metadata.message_id: request for message, request in pairs}
        for reply in replies:
            request = pending.pop(reply.metadata.reply_to_message_id, None)
            if request is None:
                self.folder.log("events", {"event": "stray or repeated reply dropped"})
                continue
            reason = self._take(request, reply, accept)
            if reason is None:
                del reasons[request.request_id]
            else:
                reasons[request.request_id] = _sanitize(reason)
        for request in requests:
            if request.request_id in reasons:
                self._log_failure(request, attempt, reasons[request.request_id])
        return reasons

    def _take(self, request: Request, reply: Message, accept: ReplyHandler) -> Failure | None:
        """Check, record and store a reply; return the reason where it is no use.

        Whatever a reply breaks costs this reply alone; only the server's own files end the run.
        """
        if reply.has_error():
            reason = f"Flower error {reply.error.code}: {reply.error.reason}"
            return Failure(reason, code="flower_error")
        try:
            return self._accept(request, reply.content, accept)
        except ReleaseError as error:
            return replace(Failure.from_error(error), reason=f"rejected: {error}")
        except (LedgerError, OSError):
            raise
        except Exception as error:
            with (self.folder.root / "errors.log").open("a", encoding="utf-8") as log:
                log.write(f"{request.request_id}:\n{traceback.format_exc()}")
            return Failure(f"rejected: {type(error).__name__}; see errors.log", code="server_error")

    def _accept(
        self, request: Request, content: RecordDict, accept: ReplyHandler
    ) -> Failure | None:
        """Take a reply as :meth:`_take` does, but raise where it breaks the protocol."""
        size = content_bytes(content)
        self._count(request, "up", size)
        if size > request.max_reply_bytes:
            raise rejected("bytes", size, f"be at most {request.max_reply_bytes}")
        refusal = read_refusal(content)
        if refusal is not None:
            return replace(refusal, reason=f"refused: {refusal.reason}")
        receipt = None if self.registry is None else detach_receipt(content)
        check_reply(content)
        entry = ledger_entry(request, content)
        if self.registry is not None and receipt is not None:
            run = run_name(self.folder.root)
            self.registry.verify(entry["client"], comparable_fields(entry), receipt, run)
            self.registry.save_receipt(entry["client"], receipt)
        store = accept(request, content)
        # First the ledger, so that nothing is stored that it lacks.
        open_ledger((self.folder.root / LEDGER_FILE).resolve()).append(entry, _repeat(receipt))
        if store is not None:
            store()
        return None

    def _message(self, request: Request, attempt: int, failure: Failure | None) -> Message:
        fields: dict[str, Scalar] = {
            "request_id": request.request_id,
            "attempt": attempt,
            "limit": request.max_reply_bytes,
        }
        if failure is not None:
            fields["rejected"] = failure.reason
        last = None if self.registry is None else self.registry.last_receipt(request.client)
        if last is not None:
            fields["ledger_number"], fields["ledger_hash"] = last
        content = request_content(fields | request.fields)
        self._count(request, "down", content_bytes(content))
        return Message(content, self.nodes[request.client], request.message_type)

    def _count(self, request: Request, direction: str, count: int) -> None:
        logger.debug("Request %s: %d bytes %s", request.request_id, count, direction)
        self.folder.log(
            "wire",
            {
                "client": request.client,
                "direction": direction,
                "kind": request.message_type,
                "request": request.request_id,
                "bytes": count,
            },
        )

    def _log_failure(self, request: Request, attempt: int, failure: Failure) -> None:
        logger.debug("Request %s failed: %s", request.request_id, failure.reason)
        self.folder.log(
            "events",
            {
                "event": "unusable reply",
                "client": request.client,
                "request": request.request_id,
                "attempt": attempt,
                **asdict(failure),
            },
        )


def parse_round_index(request_id: str) -> int:
    """Return the round that a request belongs to, from 0."""
    found = re.search(r"/round-(\d+)$", request_id)
    return int(found[1]) if found else 0


def ledger_entry(request: Request, content: RecordDict) -> LedgerEntry:
    """Return what the client has written into its own ledger about a reply."""
    if METADATA in content.config_records:
        release = parse_release(content, request.request_id)
        try:
            if release.privacy_cost.event is not None:
                PrivacyEvent.from_dict(release.privacy_cost.event)
            return release_entry(
                request.client, request.request_id, release, content_bytes(content)
            )
        except (KeyError, TypeError, ValueError) as error:
            raise rejected("privacy_cost", type(error).__name__, "be readable") from error
    client, kind = request.client, request_kind(request.message_type)
    if kind == "describe":  # who describes itself is not known by name before
        client = str(parse_description(content).get("client"))
    data = encode_content(content)
    return metrics_entry(client, request.request_id, kind, get_metric_names(content), data)


def _repeat(receipt: Receipt | None) -> EntrySigner | None:
    """Return what puts a client's receipt into the server's ledger as it came."""
    return None if receipt is None else lambda *_: receipt.model_dump()


def _sanitize(failure: Failure) -> Failure:
    """Make every field safe to log, since an untrusted client may have chosen it."""
    return Failure(**{name: text and _plain(text) for name, text in asdict(failure).items()})


def _plain(reason: str) -> str:
    """Return a reason that may come from a peer as one line of bounded length."""
    return "".join(c if c.isprintable() else " " for c in reason[:_LONGEST_REASON])


def wait_for_nodes(grid: Grid, count: int, quorum: int) -> list[int]:
    """Return the node ids once ``count`` nodes are there; in a simulation they come late.

    After two minutes it goes on with ``quorum`` of them, or raises :class:`QuorumError`.
    """
    end = time.monotonic() + NODE_WAIT_SECONDS
    while len(nodes := sorted(grid.get_node_ids())) < count and time.monotonic() < end:
        time.sleep(0.2)
    if len(nodes) < quorum:
        remedy = f"starting the others, or flwr run --federation-config num-supernodes={count}"
        raise QuorumError(expected("nodes", len(nodes), f"be at least {quorum}", remedy))
    return nodes


def require_quorum(stage: str, present: int, quorum: int) -> None:
    """Raise :class:`QuorumError` where too few clients are left."""
    if present < quorum:
        raise QuorumError(
            expected(
                f"clients that completed {stage!r}",
                present,
                f"be at least quorum={quorum}",
                "reading events.jsonl, or a smaller clients.quorum",
            )
        )


def failure_reasons(folder: RunDirectory, since: int = 0) -> list[str]:
    """Return why the clients failed on the last kind of request that any failed on.

    The first ``since`` events are of earlier runs, whose reasons may be mended.
    """
    events = islice(folder.records("events"), since, None)
    failures = [event for event in events if event["event"] == "unusable reply"]
    kinds = [str(event["request"]).partition("/")[0] for event in failures]
    clients: dict[str, list[str]] = {}
    for event, kind in zip(failures, kinds, strict=True):
        if kind == kinds[-1]:
            reason = " ".join(str(event["reason"]).split())
            clients.setdefault(reason[:_LONGEST_REASON], []).append(event["client"])
    return [
        f"{join_words(dict.fromkeys(names))}: {reason}"
        for reason, names in list(clients.items())[:_MAX_REASONS]
    ]
