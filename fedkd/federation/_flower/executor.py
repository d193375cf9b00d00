"""Execute submitted runs on the server over Flower's wire protocol.

This replaces Flower's SuperExec, which would execute arbitrary code from a run's app bundle.
"""

from __future__ import annotations

import hashlib
import math
import ssl
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import tomli_w
from flwr.app import Error, Message, RecordDict, UserConfig
from flwr.cli.build import build_fab_from_files
from flwr.common.constant import SUPERLINK_NODE_ID, ErrorCode, SubStatus
from flwr.common.serde import run_from_proto, user_config_to_proto
from flwr.proto.control_pb2 import StartRunRequest
from flwr.proto.fab_pb2 import Fab
from flwr.proto.message_pb2 import ConfirmMessageReceivedRequest, ObjectTree
from flwr.proto.message_pb2 import Message as ProtoMessage
from flwr.proto.runtime_pb2 import (
    AcquireTaskRequest,
    PullAppMessagesRequest,
    PullTaskInputRequest,
    PushAppMessagesRequest,
    PushTaskOutputRequest,
)
from flwr.supercore.constant import TaskType
from flwr.supercore.control import ControlHttpClient
from flwr.supercore.heartbeat import HeartbeatSender, make_task_heartbeat_fn_http
from flwr.supercore.inflatable.inflatable_protobuf_utils import (
    make_pull_object_fn_protobuf,
    make_push_object_fn_protobuf,
)
from flwr.supercore.inflatable.inflatable_utils import ObjectPullError
from flwr.supercore.interceptors import (
    RuntimeTokenHttpInterceptor,
    RuntimeVersionHttpInterceptor,
    SuperExecAuthHttpInterceptor,
)
from flwr.supercore.protobuf.client import ProtobufClientInterceptor
from flwr.supercore.retry import make_simple_http_retry_invoker
from flwr.supercore.runtime import RuntimeHttpClient
from flwr.superlink.grid import HttpGrid

from fedkd.federation._flower.chunking import (
    FRAMING_BYTES,
    MAX_INLINE_BYTES,
    IncomingMessage,
    OutgoingMessage,
)
from fedkd.federation._flower.http_clients import flower_client
from fedkd.federation._flower.node import MAX_BACKOFF, LongPollInterceptor, backoff
from fedkd.federation._flower.process_state import set_identity
from fedkd.federation._flower.serde import content_bytes
from fedkd.federation.protocol.fields import TRAINS
from fedkd.federation.protocol.messages import REPLY_LOST

ReplyLimit = Callable[[RecordDict], float]
ACQUIRE_TASK = "/flwr.proto.Runtime/AcquireTask"
UNREADABLE = 3  # Flower's error code for an unavailable message.
SERVER_POLL_SECONDS = 5.0


@dataclass
class _Pending:
    request: Message
    since: float  # Start of the timeout.
    reply: IncomingMessage | None = None
    is_dropped: bool = False  # Flower discards the requests of a node that goes offline.
    offline_since: float = math.inf

    @property
    def is_training(self) -> bool:
        return any(TRAINS in record for record in self.request.content.config_records.values())


class LongPollingGrid(HttpGrid):
    """A Flower grid that saves HTTP requests by batching messages and long-polling for replies.

    Args:
        server: Address of the SuperLink, as ``HOST:PORT``.
        ca: The CA certificate to trust, in PEM format.
        token: The token that Flower issued for the ServerApp's task.
        max_reply_bytes: Maps the content of a request to the maximum size of its reply in bytes.
    """

    max_training_seconds = 12 * 3600.0
    max_offline_seconds = math.inf

    def __init__(self, server: str, ca: bytes, token: str, max_reply_bytes: ReplyLimit) -> None:
        super().__init__(server, root_certificates=ca, token=token)
        self._reply_limit = max_reply_bytes

    def _connect(self) -> None:
        self._long_poll = LongPollInterceptor()
        self._client = _runtime_client(
            self._addr, self._cert, RuntimeTokenHttpInterceptor(token=self._token), self._long_poll
        )

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages and yield the replies as they arrive, within ``timeout`` seconds.

        For a training request, ``timeout`` only limits the time that the client is offline. A
        client that reconnects in time receives its request again. A malformed or incomplete reply
        does not affect the other replies. The wait also ends once all clients that have not replied
        have been offline for ``max_offline_seconds``.
        """
        sent = list(messages)
        start = time.monotonic()
        for message in sent:
            message.metadata.ttl = max(self.max_training_seconds, timeout or 0)
        self._send(sent)
        return self._receive(sent, start, timeout or math.inf)

    def _receive(self, sent: Sequence[Message], start: float, timeout: float) -> Iterator[Message]:
        waiting = {message.metadata.message_id: _Pending(message, start) for message in sent}
        while waiting:
            self._poll(waiting, timeout)
            polled = time.monotonic()  # Others may reply in time while the caller handles a reply.
            for key in list(waiting):
                pending = waiting[key]
                reply = self._read(pending.reply, pending.request) if pending.reply else None
                if reply is not None or polled - pending.since > timeout:
                    del waiting[key]
                if reply is not None:
                    yield reply
            if all(polled - p.offline_since > self.max_offline_seconds for p in waiting.values()):
                return
            if any(pending.reply or pending.is_dropped for pending in waiting.values()):
                backoff(start)

    def _poll(self, waiting: dict[str, _Pending], timeout: float) -> None:
        """Look for replies, then follow up on the requests of clients that are online."""
        expected = {key for key, p in waiting.items() if not (p.reply or p.is_dropped)}
        can_block = len(expected) == len(waiting)
        self._long_poll.seconds = max(1, min(timeout, SERVER_POLL_SECONDS)) if can_block else 0
        for header, tree in self._pull(expected):
            pending = waiting[header.metadata.reply_to_message_id]
            is_from_superlink = header.metadata.src_node_id == SUPERLINK_NODE_ID
            if is_from_superlink and header.error.code == ErrorCode.NODE_UNAVAILABLE:
                pending.is_dropped = True
            else:
                limit = self._reply_limit(pending.request.content) + FRAMING_BYTES
                pending.reply = IncomingMessage(header, tree, limit)
                pending.offline_since = math.inf
        watched = [p for p in waiting.values() if p.is_dropped or (p.is_training and not p.reply)]
        online = set(self.get_node_ids()) if watched else set()
        for pending in watched:
            if pending.request.metadata.dst_node_id not in online:
                pending.offline_since = min(pending.offline_since, time.monotonic())
                continue
            pending.offline_since = math.inf
            if pending.is_dropped:
                self._send([pending.request])
                pending.is_dropped = False
            if pending.is_training:
                pending.since = time.monotonic()

    def _send(self, messages: Sequence[Message]) -> None:
        client = self._runtime_client
        batch = [OutgoingMessage.from_message(message) for message in messages]
        headers = [item.header for item in batch]
        trees = [item.tree for item in batch]
        response = client.PushMessages(
            PushAppMessagesRequest(messages_list=headers, message_object_trees=trees)
        )
        session = (self.node, headers[0].metadata.run_id, response.session_id)
        push = make_push_object_fn_protobuf(client.PushObject, *session)
        for outgoing in batch:
            outgoing.send_chunks(push, response.objects_to_push)

    def _pull(self, pending: Collection[str]) -> Iterable[tuple[ProtoMessage, ObjectTree]]:
        if not pending:
            return ()
        request = PullAppMessagesRequest(message_ids=sorted(pending))
        try:
            response = self._runtime_client.PullMessages(request)
        except httpx.HTTPStatusError:  # The SuperLink is busy; the caller retries.
            time.sleep(MAX_BACKOFF)
            return ()
        return zip(response.messages_list, response.message_object_trees, strict=True)

    def _read(self, incoming: IncomingMessage, request: Message) -> Message | None:
        """Return the reply, an error message if it is invalid, or None if it is incomplete."""
        client = self._runtime_client
        run = request.metadata.run_id
        try:
            reply = incoming.read(make_pull_object_fn_protobuf(client.PullObject, self.node, run))
            if reply is None:
                return None
            if reply.metadata.reply_to_message_id != request.metadata.message_id:
                raise ValueError("The reply belongs to a different request.")
            # The request's chunks were kept until now, in case it had to be delivered again.
            chunked = []
            if content_bytes(request.content) > MAX_INLINE_BYTES:
                chunked.append(request)
            if not incoming.is_inline:
                chunked.append(reply)
            for message in chunked:
                key = message.metadata.message_id
                client.ConfirmMessageReceived(
                    ConfirmMessageReceivedRequest(node=self.node, run_id=run, message_object_id=key)
                )
        except ObjectPullError:
            return Message(Error(REPLY_LOST, "the upload of the reply stalled"), reply_to=request)
        except Exception as error:
            return Message(Error(UNREADABLE, type(error).__name__), reply_to=request)
        return reply


def _local_http(server: str, ca: bytes | None) -> httpx.Client:
    """Return an HTTP client for the SuperLink on this machine, which no proxy could reach."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca:
        tls.load_verify_locations(cadata=ca.decode("ascii"))
    return httpx.Client(base_url=f"https://{server}", verify=tls, timeout=30, trust_env=False)


def _runtime_client(
    server: str, ca: bytes | None, *interceptors: ProtobufClientInterceptor
) -> RuntimeHttpClient:
    return flower_client(
        RuntimeHttpClient,
        _local_http(server, ca),
        RuntimeVersionHttpInterceptor(component_name="fedkd"),
        *interceptors,
        retry_invoker=make_simple_http_retry_invoker(),
    )


def empty_bundle(config: UserConfig) -> bytes:
    """Build a Flower app bundle without code, since each machine runs its installed fedkd."""
    components = {"serverapp": "server.app:app", "clientapp": "clients.app:app"}
    app = {"publisher": "fedkd", "components": components, "config": config}
    values = {"project": {"name": "fedkd", "version": "0"}, "tool": {"flwr": {"app": app}}}
    return build_fab_from_files({"pyproject.toml": tomli_w.dumps(values).encode()})[0]


@contextmanager
def open_run(
    server: str, folder: Path, config: UserConfig, max_reply_bytes: ReplyLimit, bundle: bytes = b""
) -> Iterator[LongPollingGrid]:
    """Start a Flower run and yield its grid.

    Args:
        server: Address of the local SuperLink.
        folder: Server directory, with the CA certificate and the secrets.
        config: Run configuration, which the clients can read.
        max_reply_bytes: Maps the content of a request to the maximum size of its reply in bytes.
        bundle: App bundle. Only stock SuperNodes use it, in benchmarks.
    """
    ca = (folder / "ca.crt").read_bytes()
    secret = (folder / "executor.secret").read_bytes()
    bundle = bundle or empty_bundle(config)
    fab = Fab(hash_str=hashlib.sha256(bundle).hexdigest(), content=bundle)
    with flower_client(ControlHttpClient, _local_http(server, ca)) as control:
        token = (folder / "control.token").read_text("ascii").strip()
        control._client.headers["authorization"] = f"Bearer {token}"
        control.StartRun(StartRunRequest(fab=fab, override_config=user_config_to_proto(config)))
    signer = SuperExecAuthHttpInterceptor(master_secret=secret, protected_methods={ACQUIRE_TASK})
    with _runtime_client(server, ca, signer) as queue:
        claim = queue.AcquireTask(AcquireTaskRequest(supported_task_types=[TaskType.SERVER_APP]))
    grid = LongPollingGrid(server, ca, claim.token, max_reply_bytes)
    client = grid._runtime_client
    heartbeat = HeartbeatSender(make_task_heartbeat_fn_http(client))
    heartbeat.start()
    task = client.PullTaskInput(PullTaskInputRequest())
    set_identity(task.context.node_id, task.run.run_id, task.task_id)
    grid.set_run(run_from_proto(task.run))
    try:
        yield grid
    finally:
        if heartbeat.is_running:
            heartbeat.stop()
        client.PushTaskOutput(PushTaskOutputRequest(sub_status=SubStatus.COMPLETED))
        grid.close()
