"""Send requests to clients, with validation, retries and logging.

Every message of a run goes through :meth:`RequestDispatcher.send`. Clients are untrusted, so a
reply is checked for its size, its format and, in a deployment, its *receipt*: the client's
signature of its ledger entry. The caller's ``accept`` function then checks the contents. An
accepted reply is recorded in the server's *ledger*, the log of what the clients have released.
"""

import logging
import re
import time
import traceback
from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial

from flwr.app import DEFAULT_TTL, Message, RecordDict
from flwr.serverapp import Grid

from fedkd._utils.disk import (
    raise_if_text_says_disk_full,
    report_full_disk,
)
from fedkd._utils.logs import printable
from fedkd._utils.progress import Progress
from fedkd.errors import (
    BudgetError,
    LedgerError,
    ModelError,
    Notice,
    PolicyError,
    QuorumError,
    ReleaseError,
)
from fedkd.federation._flower.serde import content_bytes, encode_content
from fedkd.federation.deployment_settings import MAX_OFFLINE_SECONDS
from fedkd.federation.network import UPLOAD_FAILED
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.ledger import (
    LEDGER_FILE,
    LedgerEntry,
    comparable_fields,
    metrics_entry,
    open_ledger,
    release_entry,
)
from fedkd.federation.protocol.compression import compress_request, decompress_reply
from fedkd.federation.protocol.fields import TRAINS, Scalar
from fedkd.federation.protocol.messages import (
    PROCESS_DIED,
    REPLY_LOST,
    ROUND,
    Failure,
    check_reply,
    get_metric_names,
    parse_description,
    parse_release,
    read_refusal,
    request_content,
)
from fedkd.federation.protocol.receipts import (
    ClientRegistry,
    detach_receipt,
    read_client_registry,
)
from fedkd.federation.protocol.release import METADATA, RowRange, malformed
from fedkd.federation.requests import REQUESTS, RequestSpec, request_kind
from fedkd.federation.run_directory import PRIVATE_LOG, RunDirectory, run_name
from fedkd.federation.step import Step
from fedkd.models.training.divergence import DIVERGED

from .outages import REFUSAL_ERRORS, Availability, Patience, is_transient
from .release_store import ReleaseStore

BACKOFF_SECONDS = 0.2  # before the first retry, and twice as long before each further one
logger = logging.getLogger(__name__)

NODE_WAIT_SECONDS = 120.0
_TIMEOUT = Failure("no reply before the timeout", code="timeout")
_OFFLINE = Failure("not connected", code="offline")
_POLICY_ERRORS = (BudgetError.__name__, PolicyError.__name__)
ReplyHandler = Callable[["Request", RecordDict], Callable[[], None] | None]
"""Validates a reply and may return a callback that stores it after it is added to the ledger."""


@dataclass(frozen=True)
class Request:
    """A request to one client.

    Attributes:
        client: Client name, or a node alias until the client has identified itself.
        message_type: Flower message type; see :data:`fedkd.federation.requests.REQUESTS`.
        request_id: Identifier that is stable across retries and restarts.
        fields: Request parameters.
        max_reply_bytes: Size limit of the reply, both as sent and after decompression.
        step: The step that it asks for, whose declaration the reply must match.
        is_linked: Whether a simulated client links the value of which ``block`` is a chunk. That
            field is then counted as traffic, but arrives empty.
    """

    client: str
    message_type: str
    request_id: str
    fields: dict[str, Scalar] = field(default_factory=dict)
    max_reply_bytes: int = 65_536
    step: Step | None = None
    is_linked: bool = False

    @property
    def spec(self) -> RequestSpec:
        """The permitted contents of the reply."""
        return self.step.spec if self.step else REQUESTS[request_kind(self.message_type)]

    def at_round(self, index: int) -> Request:
        """Tag the request with a zero-based round index. Requests of round 0 are unchanged."""
        if not index:
            return self
        identifier = f"{self.request_id}/round-{index}"
        return replace(self, request_id=identifier, fields={**self.fields, ROUND: index})


@dataclass
class RequestDispatcher:
    """Send a run's requests and record their outcomes.

    The sizes of the compressed messages are logged to ``wire.jsonl``, accepted replies to
    ``ledger.jsonl`` and failures to ``events.jsonl``.

    Attributes:
        grid: Flower connection to the clients.
        folder: Run directory.
        retries: Maximum number of retries per request.
        timeout: Time limit of each attempt in seconds.
        nodes: Flower node IDs by client name.
        is_secure: Whether the run has secure aggregation. A dropout can then end its sums or waste
            privacy budget, so a client that goes offline gets all attempts in full.
        sizes: The capped size of each client, as it last described itself.
        noise_multipliers: The DP noise that each client requires of a masked sum.
        outgrown: The reported size of each client that exceeds its agreed size. Its replies are
            checked against the former, and weighted by the latter.
        registry: Public keys for verifying replies in a deployment, or None in a simulation.
        availability: The clients that are away in a deployment, or None in a simulation.
        out_of_budget: Clients that have exhausted their privacy budget.
        without_statistics: Clients that decline the statistics of a synthetic transfer set.
        without_size: Clients that report no training set size, since their teacher is pretrained.
        descriptions: What each client has said about itself.
        refusals: Why each client refused its latest request, if it did. This is the reason of the
            first attempt, since a retry can fail for what that attempt has left behind.
        training_steps: The steps that train or pass over each record, which may take any time.
        reveals: Describes the releases of the current step, for the ledger.
    """

    grid: Grid
    folder: RunDirectory
    retries: int
    timeout: float
    nodes: dict[str, int] = field(default_factory=dict)
    is_secure: bool = False
    sizes: dict[str, int] = field(default_factory=dict, init=False)
    noise_multipliers: dict[str, float] = field(default_factory=dict, init=False)
    outgrown: dict[str, int] = field(default_factory=dict, init=False)
    registry: ClientRegistry | None = field(init=False)
    availability: Availability | None = field(default=None, init=False)
    out_of_budget: set[str] = field(default_factory=set)
    without_statistics: set[str] = field(default_factory=set, init=False)
    without_size: set[str] = field(default_factory=set, init=False)
    descriptions: dict[str, dict[str, Scalar]] = field(default_factory=dict, init=False)
    refusals: dict[str, Failure] = field(default_factory=dict, init=False)
    training_steps: set[str] = field(default_factory=set, init=False)
    reveals: str = field(default="", init=False)

    def __post_init__(self) -> None:
        self.registry = read_client_registry(self.folder)
        if self.registry is not None:
            self.availability = Availability.read(self.folder, self.registry.keys)

    def send(
        self, requests: Sequence[Request], accept: ReplyHandler, title: str | None = None
    ) -> list[str]:
        """Send requests, pass valid replies to ``accept``, and return the successful clients.

        A request fails on a timeout, Flower error, refusal, malformed reply, invalid signature or
        exception in ``accept``. It is retried with the reason attached, unless the client's policy
        forbids it. A client whose privacy budget is exhausted gets no more requests that spend it.
        ``title`` labels the progress bar; None hides it.

        Raises:
            DeployError: If too few clients of a deployment are available; see ``Availability``.
            ModelError: If a simulated client's training has diverged.
        """
        succeeded: list[str] = []
        requests = [request.at_round(self.folder.round or 0) for request in requests]
        waiting = [request for request in requests if not self._would_overspend(request)]
        reachable = self._reachable_clients(waiting, MAX_OFFLINE_SECONDS)
        for request in waiting:
            self.refusals.pop(request.client, None)
            if request.client not in reachable:
                self._log_failure("unusable reply", request, _OFFLINE, attempt=0)
        waiting = [request for request in waiting if request.client in reachable]
        failures: dict[str, Failure] = {}
        with Progress(title, len(requests)) as progress:

            def accept_one(request: Request, content: RecordDict) -> Callable[[], None] | None:
                store = accept(request, content)
                progress.advance(postfix=request.client)
                return store

            for attempt in range(self.retries + 1):
                if not waiting:
                    break
                if attempt:
                    time.sleep(BACKOFF_SECONDS * 2 ** (attempt - 1))
                failures = self._patient_attempt(waiting, failures, attempt, accept_one)
                succeeded += [r.client for r in waiting if r.request_id not in failures]
                failed = [r for r in waiting if r.request_id in failures]
                waiting = [r for r in failed if not self._is_final(r, failures[r.request_id])]
                # The attempt has already waited for any client that went offline during it.
                reachable = self._reachable_clients(waiting, 0)
                waiting = [request for request in waiting if request.client in reachable]
        if self.availability is not None:
            unable = (r for r in waiting if _is_absence(failures[r.request_id]))
            self.availability.away -= {self.nodes[client] for client in succeeded}
            self.availability.away |= {self.nodes[request.client] for request in unable}
            self.availability.require(self.nodes)
        return sorted(succeeded)

    def request_chunk(
        self, store: ReleaseStore, row_range: RowRange, requests: Sequence[Request], title: str
    ) -> None:
        """Request a chunk from the clients that have not delivered it; store valid replies.

        Args:
            store: Validates and stores the chunk.
            row_range: Half-open range of the chunk's samples.
            requests: One request per client.
            title: Progress label.
        """

        def accept(request: Request, content: RecordDict) -> Callable[[], None]:
            release = parse_release(content, request.request_id)
            store.check(request.client, release, row_range)
            return partial(store.add, request.client, release, row_range)

        missing = [
            replace(request, max_reply_bytes=store.max_reply_bytes(request.client, row_range))
            for request in requests
            if row_range not in store.received_chunks(request.client)
        ]
        self.send(missing, accept, title)

    def online_nodes(self) -> set[int]:
        """Return the Flower nodes that are connected."""
        has_ended = self.availability is not None and self.availability.has_ended
        return set() if has_ended else set(self.grid.get_node_ids())

    def wait_for_offline(
        self, clients: Iterable[str], seconds: float = MAX_OFFLINE_SECONDS
    ) -> None:
        """Wait for the deployed clients that have just gone offline, but only once per outage."""
        if self.availability is not None:
            nodes = [self.nodes[client] for client in clients if client in self.nodes]
            self.availability.wait(nodes, self.online_nodes, min(seconds, self.timeout))

    def absent(self, clients: Iterable[str]) -> set[str]:
        """Return the deployed clients that are undiscovered, or have not replied since an outage.

        In a simulation, there are none.
        """
        if self.availability is None:
            return set()
        away = self.availability.away
        return {c for c in clients if c not in self.nodes or self.nodes[c] in away}

    def declined_by_policy(self) -> set[str]:
        """Return the clients whose policy or budget has ruled out their latest request."""
        return {c for c, refusal in self.refusals.items() if refusal.error in _POLICY_ERRORS}

    def check_student_is_accepted(self, clients: Collection[str]) -> None:
        """Stop a simulation in which none of the ``clients`` can load or use a student.

        That is a fault of the model or the settings, and going on would hide it. Clients that
        decline by policy are left out, and a simulated crash or a corrupt reply is no refusal.
        A deployment goes on, because it must not lose the releases that it has paid for.

        Raises:
            ModelError: With the reason of the first client.
        """
        declined = self.declined_by_policy()
        willing = [client for client in clients if client not in declined]
        is_simulated = self.registry is None
        if is_simulated and willing and all(client in self.refusals for client in willing):
            refusal = self.refusals[willing[0]]
            raise ModelError(
                "No client could use the $key that it was sent.",
                key="student",
                code="student_refused",
                hint=f"{willing[0]}: {refusal.detail or refusal.reason}",
            )

    def _check_divergence(self, client: str, failure: Failure) -> None:
        """Stop a simulation whose model has diverged, even if the other clients make a quorum."""
        if self.registry is None and failure.code == DIVERGED:
            raise ModelError(
                "The client $value could not train its model.",
                key=failure.key,
                value=client,
                code=DIVERGED,
                hint=failure.detail,
            )

    def _would_overspend(self, request: Request) -> bool:
        return request.spec.spends_budget and request.client in self.out_of_budget

    def _is_final(self, request: Request, failure: Failure) -> bool:
        """Return whether a request failed permanently (policy or budget); log exhausted budgets."""
        if failure.error == BudgetError.__name__ and request.client not in self.out_of_budget:
            self.out_of_budget.add(request.client)
            self._log_failure("budget exhausted", request, failure)
            # Reports show this warning, so it must not quote the client.
            text = f"{request.client} has exhausted its privacy budget. See events.jsonl."
            self.folder.warn(Notice(text, code="budget_exhausted"))
        return failure.error in _POLICY_ERRORS

    def _reachable_clients(self, requests: Sequence[Request], seconds: float) -> set[str]:
        """Return the discovered clients, except for those that went away and are still offline.

        The recipients of the ``requests`` that have just gone offline get ``seconds`` to return.
        """
        if not self.is_secure:
            self.wait_for_offline([request.client for request in requests], seconds)
        away = self.availability.away if self.availability else set()
        offline = away - self.online_nodes() if away else set()
        return {client for client, node in self.nodes.items() if node not in offline}

    def _patient_attempt(
        self,
        requests: Sequence[Request],
        last: dict[str, Failure],
        attempt: int,
        accept: ReplyHandler,
    ) -> dict[str, Failure]:
        """Make one attempt, and repeat it for deployed clients that report a transient failure.

        A client with a full disk fails at once, and would use up its retries in seconds. Repeating
        the request until the timeout gives it as long to recover as a silent client gets.
        """
        patience = Patience(self.timeout)
        failures = self._attempt(requests, last, attempt, accept)
        while self.availability is not None:
            transient = {key for key, failure in failures.items() if is_transient(failure)}
            away = self.availability.away
            requests = [r for r in requests if r.request_id in transient]
            requests = [r for r in requests if self.nodes[r.client] not in away]
            if not (requests and patience.wait()):
                break
            for request in requests:
                del failures[request.request_id]
            failures |= self._attempt(requests, last, attempt, accept)
        return failures

    def _attempt(
        self,
        requests: Sequence[Request],
        last: dict[str, Failure],
        attempt: int,
        accept: ReplyHandler,
    ) -> dict[str, Failure]:
        """Send each request once and return the failures by request ID."""
        messages = [self._message(r, attempt, last.get(r.request_id)) for r in requests]
        failures = {request.request_id: _TIMEOUT for request in requests}
        replies = self.grid.send_and_receive(messages, timeout=self.timeout)
        # SuperLink errors have no node ID, so replies are matched by message ID.
        pairs = zip(messages, requests, strict=True)
        pending = {message.metadata.message_id: request for message, request in pairs}
        try:
            for reply in replies:
                request = pending.pop(reply.metadata.reply_to_message_id, None)
                if request is None:
                    self.folder.log("events", {"event": "unexpected or duplicate reply dropped"})
                    continue
                failure = self._handle_reply(request, reply, accept)
                if failure is None:
                    del failures[request.request_id]
                else:
                    failures[request.request_id] = _sanitize(failure)
        finally:
            if isinstance(replies, Generator):  # After an error, this cancels the other clients.
                replies.close()
        for request in requests:
            failure = failures.get(request.request_id)
            if failure:
                self._log_failure("unusable reply", request, failure, attempt=attempt)
                self._check_divergence(request.client, failure)
        return failures

    def _handle_reply(
        self, request: Request, reply: Message, accept: ReplyHandler
    ) -> Failure | None:
        """Process a reply and return its failure, if any.

        A bad reply never aborts the run; only errors in the server's own files do.
        """
        if reply.has_error():
            reason = f"Flower error {reply.error.code}: {reply.error.reason}"
            if self.registry is None:  # `flwr run` passes on a simulated client's error as text.
                raise_if_text_says_disk_full(reason)
            outages = {PROCESS_DIED: "process_died", REPLY_LOST: UPLOAD_FAILED}
            return Failure(reason, code=outages.get(reply.error.code, "flower_error"))
        try:
            with report_full_disk():
                return self._accept(request, reply.content, accept)
        except ReleaseError as error:
            return replace(Failure.from_error(error), reason=f"rejected: {error}")
        except LedgerError, OSError:
            raise
        except Exception as error:
            with (self.folder.root / "errors.log").open("a", encoding="utf-8") as log:
                log.write(f"{request.request_id}:\n{traceback.format_exc()}")
            return Failure(f"rejected: {type(error).__name__}; see errors.log", code="server_error")

    def _accept(
        self, request: Request, content: RecordDict, accept: ReplyHandler
    ) -> Failure | None:
        """Validate, log and store a client's reply; return the failure if the client refused.

        A reply that violates the protocol raises an error.
        """
        size = content_bytes(content)
        self._log_traffic(request, "up", size)
        if size > request.max_reply_bytes:
            message = f"The reply has $value bytes, but the limit is {request.max_reply_bytes}."
            raise ReleaseError(message, key="bytes", value=size)
        refusal = read_refusal(content)
        if refusal is not None:
            self.refusals.setdefault(request.client, _sanitize(refusal))
            outcome = "refused" if refusal.error in REFUSAL_ERRORS else "failed"
            return replace(refusal, reason=f"{outcome}: {refusal.reason}")
        self.refusals.pop(request.client, None)
        receipt = None if self.registry is None else detach_receipt(content)
        content = decompress_reply(content, request.max_reply_bytes)
        check_reply(content)
        entry = ledger_entry(request, content, self.reveals)
        if self.registry is not None and receipt is not None:
            run = run_name(self.folder.root)
            self.registry.verify(entry["client"], comparable_fields(entry), receipt, run)
            self.registry.save_receipt(entry["client"], receipt)
        store = accept(request, content)
        # Write the ledger first, so that every stored release has an entry.
        signer = None if receipt is None else lambda *_: receipt.model_dump()
        open_ledger((self.folder.root / LEDGER_FILE).resolve()).append(entry, signer)
        if store is not None:
            store()
        return None

    def _message(self, request: Request, attempt: int, failure: Failure | None) -> Message:
        """Build the Flower message for one attempt, and log its size.

        In a deployment, it cites the client's last receipt, so that the client can detect that its
        own ledger was truncated or rolled back.
        """
        fields: dict[str, Scalar] = {
            "request_id": request.request_id,
            "attempt": attempt,
            "limit": request.max_reply_bytes,
        }
        if request.fields.get("step") in self.training_steps:
            fields[TRAINS] = 1
        if failure is not None:
            fields["rejected"] = failure.reason
        last = None if self.registry is None else self.registry.last_receipt(request.client)
        if last is not None:
            fields["ledger_number"], fields["ledger_hash"] = last
        content = compress_request(request_content(fields | request.fields))
        self._log_traffic(request, "down", content_bytes(content))
        if request.is_linked:
            content = compress_request(request_content(fields | request.fields | {"block": b""}))
        ttl = max(DEFAULT_TTL, self.timeout)  # Flower would drop a request that is still awaited.
        return Message(content, self.nodes[request.client], request.message_type, ttl=ttl)

    def _log_traffic(self, request: Request, direction: str, count: int) -> None:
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

    def _log_failure(self, event: str, request: Request, failure: Failure, **details: int) -> None:
        logger.debug("Request %s failed: %s", request.request_id, failure.detail or failure.reason)
        record = {"event": event, "client": request.client, "request": request.request_id}
        fields = asdict(failure)
        if detail := fields.pop("detail"):
            self.folder.log(PRIVATE_LOG, {**record, "reason": failure.reason, "detail": detail})
        self.folder.log("events", {**record, **details, **fields})


def parse_round_index(request_id: str) -> int:
    """Extract the zero-based round index from a request ID."""
    found = re.search(r"/round-(\d+)$", request_id)
    return int(found[1]) if found else 0


def ledger_entry(request: Request, content: RecordDict, reveals: str = "") -> LedgerEntry:
    """Build the ledger entry for a decompressed reply, matching the one in the client's ledger.

    Raises:
        ReleaseError: If the reply's privacy cost is malformed.
    """
    if METADATA in content.config_records:
        release = replace(parse_release(content, request.request_id), reveals=reveals)
        try:
            if release.privacy_cost.event is not None:
                PrivacyEvent.from_dict(release.privacy_cost.event)
            return release_entry(
                request.client, request.request_id, release, content_bytes(content)
            )
        except (KeyError, TypeError, ValueError) as error:
            raise malformed("privacy_cost", error) from error
    client = request.client
    kind: str = request_kind(request.message_type)
    if kind == "describe":  # the request was addressed to a node alias
        client = str(parse_description(content).get("client"))
    names = get_metric_names(content)
    declared = request.spec.scalar_reply
    if declared is not None:
        declared.check_fields(names)
        kind = declared.kind if request.step else kind
    return metrics_entry(client, request.request_id, kind, names, encode_content(content))


def _is_absence(failure: Failure) -> bool:
    return failure.code == _TIMEOUT.code or is_transient(failure)


def _sanitize(failure: Failure) -> Failure:
    """Make every field safe to log, since an untrusted client may have chosen it."""
    return Failure(**{name: text and printable(text) for name, text in asdict(failure).items()})


def wait_for_nodes(grid: Grid, count: int, quorum: int) -> list[int]:
    """Wait up to two minutes for ``count`` nodes to connect and return their IDs.

    Raises:
        QuorumError: If fewer than ``quorum`` nodes connect.
    """
    end = time.monotonic() + NODE_WAIT_SECONDS
    while len(nodes := sorted(grid.get_node_ids())) < count and time.monotonic() < end:
        time.sleep(0.2)
    if len(nodes) < quorum:
        raise QuorumError(
            f"Only $value of the required {quorum} nodes connected. Start the missing clients, "
            f"or use `flwr run --federation-config num-supernodes={count}`.",
            key="nodes",
            value=len(nodes),
        )
    return nodes


def require_quorum(stage: str, present: int, quorum: int) -> None:
    """Raise :class:`QuorumError` if fewer than ``quorum`` clients completed a stage."""
    if present < quorum:
        # If all clients fail, as with a bug in a step, then no quorum is low enough.
        alternative = ", or lower `clients.quorum`" if present else ""
        raise QuorumError(
            f"Only $value of the required {quorum} clients completed the step {stage!r}.",
            key="clients.quorum",
            value=present,
            hint=f"See events.jsonl for the failures{alternative}.",
        )
