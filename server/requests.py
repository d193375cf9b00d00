"""Requests to the parties: sent, checked, repeated where a reply is no use, and written down."""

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
from fedkd.privacy.accountant import Event
from fedkd.privacy.ledger import (
    FILE,
    LedgerEntry,
    facts,
    figures_entry,
    open_ledger,
    release_entry,
)
from fedkd.progress import Progress
from fedkd.protocol.messages import (
    FACTS,
    ROUND,
    Failure,
    Scalar,
    check_reply,
    content_release,
    description_facts,
    figure_names,
    read_refusal,
    request_content,
)
from fedkd.protocol.receipts import (
    KnownParties,
    Receipt,
    SignEntry,
    detach_receipt,
    read_known_parties,
)
from fedkd.protocol.release import RowRange
from fedkd.report.formatting import join_words
from fedkd.requests import REQUESTS, request_kind
from fedkd.run_folder import RunFolder, run_name

from .store import ReleaseStore

logger = logging.getLogger(__name__)

NODE_WAIT_SECONDS = 120.0
_MOST_REASONS, _LONGEST_REASON = 3, 1000
_TIMEOUT = Failure("no reply within the deadline", code="timeout")
Accept = Callable[["Request", RecordDict], Callable[[], None] | None]
"""Checks a reply and may return what stores it, once the reply stands in the ledger."""


@dataclass(frozen=True)
class Request:
    """One question to one party.

    Attributes:
        party: the party's name, or its node's until the party has described itself.
        message_type: one that :data:`fedkd.requests.REQUESTS` knows.
        identifier: names the request across repetitions and restarts.
        fields: what the party needs to know to answer.
        limit: the most bytes that the reply may have.
    """

    party: str
    message_type: str
    identifier: str
    fields: dict[str, Scalar] = field(default_factory=dict)
    limit: int = 65_536

    def at_round(self, number: int) -> Request:
        """Return the request as one of several rounds makes it; the first round's says nothing."""
        if not number:
            return self
        identifier = f"{self.identifier}/round-{number}"
        return replace(self, identifier=identifier, fields={**self.fields, ROUND: number})


@dataclass
class RequestDispatcher:
    """Sends the requests of one run and keeps the server's records of them.

    Every content that goes out or comes in is counted in the run folder's ``wire.jsonl``, every
    accepted reply stands in ``ledger.jsonl`` and every other one in ``events.jsonl``.

    Attributes:
        grid: Flower's way to the parties.
        folder: the run folder.
        retries: attempts after the first.
        deadline: seconds that the parties have for one attempt.
        backoff: seconds before the second attempt, twice as many before each further one.
        nodes: the Flower node of each party.
        known: the parties of a deployment, which sign their replies. None in a simulation.
    """

    grid: Grid
    folder: RunFolder
    retries: int
    deadline: float
    backoff: float = 0.0
    nodes: dict[str, int] = field(default_factory=dict)
    known: KnownParties | None = field(init=False)
    _out_of_budget: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        """Read who takes part on real machines."""
        self.known = read_known_parties(self.folder)

    def ask(
        self, requests: Sequence[Request], accept: Accept, title: str | None = None
    ) -> list[str]:
        """Send requests, hand each usable reply to ``accept``, and return who gave one, by name.

        A reply is unusable where Flower reports an error, the party refuses, it is not what
        :func:`~fedkd.protocol.messages.check_reply` wants, nobody known has signed it, or
        ``accept`` raises anything. The reason is told to the party with the next attempt.
        What a party's policy forbids is not asked again, and a party whose budget is spent is asked
        for nothing more that would cost any. ``title`` names the progress; None shows none.
        """
        answered: list[str] = []
        requests = [request.at_round(self.folder.round or 0) for request in requests]
        waiting = [request for request in requests if not self._would_overspend(request)]
        reasons: dict[str, Failure] = {}
        with Progress(title, len(requests)) as progress:

            def accept_one(request: Request, content: RecordDict) -> Callable[[], None] | None:
                store = accept(request, content)
                progress.advance(note=request.party)
                return store

            for attempt in range(self.retries + 1):
                if not waiting:
                    break
                if attempt:
                    time.sleep(self.backoff * 2 ** (attempt - 1))
                reasons = self._attempt(waiting, reasons, attempt, accept_one)
                answered += [r.party for r in waiting if r.identifier not in reasons]
                failed = [r for r in waiting if r.identifier in reasons]
                waiting = [r for r in failed if not self._is_final(r, reasons[r.identifier])]
        return sorted(answered)

    def ask_for_block(
        self, store: ReleaseStore, rows: RowRange, requests: Sequence[Request], title: str
    ) -> None:
        """Ask for releases about one block of rows, and store those that pass the store's check.

        Args:
            store: checks and keeps them.
            rows: the block.
            requests: one for each party that is asked.
            title: names the progress.
        """

        def accept(request: Request, content: RecordDict) -> Callable[[], None]:
            release = content_release(content, request.identifier)
            store.check(request.party, release, rows)
            return partial(store.add, request.party, release, rows)

        self.ask(requests, accept, title)

    @property
    def out_of_budget(self) -> frozenset[str]:
        """Parties that have answered as much as their budgets allow."""
        return frozenset(self._out_of_budget)

    def remember_spent(self, parties: Iterable[str]) -> None:
        """Count parties as out of budget that were so before the run stopped."""
        self._out_of_budget.update(parties)

    def _would_overspend(self, request: Request) -> bool:
        rules = REQUESTS[request_kind(request.message_type)]
        return rules.spends_budget and request.party in self._out_of_budget

    def _is_final(self, request: Request, failure: Failure) -> bool:
        """Whether asking again is no use; a party that ran out of budget is remembered."""
        if failure.error == BudgetError.__name__ and request.party not in self._out_of_budget:
            self._out_of_budget.add(request.party)
            self.folder.log(
                "events",
                {
                    "event": "party asked for no more releases",
                    "party": request.party,
                    "request": request.identifier,
                    **asdict(failure),
                },
            )
            self.folder.warn(Notice(f"{request.party} {failure.reason}", code="budget_exhausted"))
        return failure.error in (BudgetError.__name__, PolicyError.__name__)

    def _attempt(
        self, requests: Sequence[Request], last: dict[str, Failure], attempt: int, accept: Accept
    ) -> dict[str, Failure]:
        """Send every request once; return why replies are missing or no use, by identifier."""
        messages = [self._message(r, attempt, last.get(r.identifier)) for r in requests]
        reasons = {request.identifier: _TIMEOUT for request in requests}
        replies = self.grid.send_and_receive(messages, timeout=self.deadline)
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
                del reasons[request.identifier]
            else:
                reasons[request.identifier] = _sanitize(reason)
        for request in requests:
            if request.identifier in reasons:
                self._log_failure(request, attempt, reasons[request.identifier])
        return reasons

    def _take(self, request: Request, reply: Message, accept: Accept) -> Failure | None:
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
                log.write(f"{request.identifier}:\n{traceback.format_exc()}")
            return Failure(f"rejected: {type(error).__name__}; see errors.log", code="server_error")

    def _accept(self, request: Request, content: RecordDict, accept: Accept) -> Failure | None:
        """Take a reply as :meth:`_take` does, but raise where it breaks the protocol."""
        size = content_bytes(content)
        self._count(request, "up", size)
        if size > request.limit:
            raise rejected("bytes", size, f"be at most {request.limit}")
        refusal = read_refusal(content)
        if refusal is not None:
            return replace(refusal, reason=f"refused: {refusal.reason}")
        receipt = None if self.known is None else detach_receipt(content)
        check_reply(content)
        entry = ledger_entry(request, content)
        if self.known is not None and receipt is not None:
            run = run_name(self.folder.root)
            self.known.check(entry["party"], facts(entry), receipt, run)
            self.known.remember(entry["party"], receipt)
        store = accept(request, content)
        # First the ledger, so that nothing is stored that it lacks.
        open_ledger((self.folder.root / FILE).resolve()).append(entry, _repeat(receipt))
        if store is not None:
            store()
        return None

    def _message(self, request: Request, attempt: int, failure: Failure | None) -> Message:
        fields: dict[str, Scalar] = {
            "request_id": request.identifier,
            "attempt": attempt,
            "limit": request.limit,
        }
        if failure is not None:
            fields["rejected"] = failure.reason
        last = None if self.known is None else self.known.last(request.party)
        if last is not None:
            fields["ledger_number"], fields["ledger_hash"] = last
        content = request_content(fields | request.fields)
        self._count(request, "down", content_bytes(content))
        return Message(content, self.nodes[request.party], request.message_type)

    def _count(self, request: Request, direction: str, count: int) -> None:
        logger.debug("Request %s: %d bytes %s", request.identifier, count, direction)
        self.folder.log(
            "wire",
            {
                "party": request.party,
                "direction": direction,
                "kind": request.message_type,
                "request": request.identifier,
                "bytes": count,
            },
        )

    def _log_failure(self, request: Request, attempt: int, failure: Failure) -> None:
        logger.debug("Request %s failed: %s", request.identifier, failure.reason)
        self.folder.log(
            "events",
            {
                "event": "unusable reply",
                "party": request.party,
                "request": request.identifier,
                "attempt": attempt,
                **asdict(failure),
            },
        )


def round_of(identifier: str) -> int:
    """Return the round that a request belongs to, from 0."""
    found = re.search(r"/round-(\d+)$", identifier)
    return int(found[1]) if found else 0


def ledger_entry(request: Request, content: RecordDict) -> LedgerEntry:
    """Return what the party has written into its own ledger about a reply."""
    if FACTS in content.config_records:
        release = content_release(content, request.identifier)
        try:
            if release.account.event is not None:
                Event.of(release.account.event)
            return release_entry(request.party, request.identifier, release, content_bytes(content))
        except (KeyError, TypeError, ValueError) as error:
            raise rejected("account", type(error).__name__, "be readable") from error
    party, kind = request.party, request_kind(request.message_type)
    if kind == "describe":  # who describes itself is not known by name before
        party = str(description_facts(content).get("party"))
    data = encode_content(content)
    return figures_entry(party, request.identifier, kind, figure_names(content), data)


def _repeat(receipt: Receipt | None) -> SignEntry | None:
    """Return what puts a party's receipt into the server's ledger as it came."""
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
    """Raise :class:`QuorumError` where too few parties are left."""
    if present < quorum:
        raise QuorumError(
            expected(
                f"parties that completed {stage!r}",
                present,
                f"be at least quorum={quorum}",
                "reading events.jsonl, or a smaller parties.quorum",
            )
        )


def failure_reasons(folder: RunFolder, since: int = 0) -> list[str]:
    """Return why the parties failed on the last kind of request that any failed on.

    The first ``since`` events are of earlier runs, whose reasons may be mended.
    """
    events = islice(folder.records("events"), since, None)
    failures = [event for event in events if event["event"] == "unusable reply"]
    kinds = [str(event["request"]).partition("/")[0] for event in failures]
    parties: dict[str, list[str]] = {}
    for event, kind in zip(failures, kinds, strict=True):
        if kind == kinds[-1]:
            reason = " ".join(str(event["reason"]).split())
            parties.setdefault(reason[:_LONGEST_REASON], []).append(event["party"])
    return [
        f"{join_words(dict.fromkeys(names))}: {reason}"
        for reason, names in list(parties.items())[:_MOST_REASONS]
    ]
