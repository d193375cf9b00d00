"""Execute submitted runs on the server over Flower's wire protocol.

This replaces Flower's SuperExec, which would execute arbitrary code from a run's app bundle.
"""

import hashlib
import math
import ssl
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import tomli_w
from flwr.app import Error, Message, RecordDict, UserConfig
from flwr.cli.build import build_fab_from_files
from flwr.common.constant import SubStatus
from flwr.common.serde import run_from_proto, user_config_to_proto
from flwr.proto.control_pb2 import StartRunRequest
from flwr.proto.fab_pb2 import Fab
from flwr.proto.message_pb2 import ConfirmMessageReceivedRequest, ObjectTree
from flwr.proto.message_pb2 import Message as ProtoMessage
from flwr.proto.recorddict_pb2 import StringList
from flwr.proto.runtime_pb2 import (
    AcquireTaskRequest,
    PullAppMessagesRequest,
    PullTaskInputRequest,
    PushAppMessagesRequest,
    PushTaskOutputRequest,
)
from flwr.supercore.constant import TaskType
from flwr.supercore.control import ControlHttpClient
from flwr.supercore.error import FlowerError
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
    UNREADABLE,
    IncomingMessage,
    OutgoingMessage,
)
from fedkd.federation._flower.http_clients import flower_client
from fedkd.federation._flower.node import MAX_BACKOFF, LongPollInterceptor
from fedkd.federation._flower.process_state import set_identity
from fedkd.federation._flower.replies import NodeWatcher, Pending
from fedkd.federation.protocol.fields import TRAINS
from fedkd.federation.protocol.messages import REPLY_LOST

ReplyLimit = Callable[[RecordDict], float]
ACQUIRE_TASK = "/flwr.proto.Runtime/AcquireTask"
SERVER_POLL_SECONDS = 5.0


_Pending = Pending[IncomingMessage]


class LongPollingGrid(HttpGrid, NodeWatcher[IncomingMessage]):
    """A Flower grid that saves HTTP requests by batching messages and long-polling for replies.

    Args:
        server: Address of the SuperLink, as ``HOST:PORT``.
        ca: The CA certificate to trust, in PEM format.
        token: The token that Flower issued for the ServerApp's task.
        max_reply_bytes: Maps the content of a request to the maximum size of its reply in bytes.
    """

    max_training_seconds = 12 * 3600.0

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
        have been offline for ``max_offline_seconds``. A request that is no longer awaited is
        withdrawn, so that a client which returns later does not spend time or budget on it.
        """
        sent = list(messages)
        start = time.monotonic()
        for message in sent:
            message.metadata.ttl = max(self.max_training_seconds, timeout or 0)
        self._send(sent)
        waiting = (_Pending(message, start, _is_training(message)) for message in sent)
        return self._receive(waiting, start, timeout or math.inf)

    def _must_pause(self, waiting: Iterable[_Pending]) -> bool:
        """The SuperLink holds a poll open, unless a reply is still being uploaded."""
        return any(pending.reply for pending in waiting)

    def _fetch(self, waiting: Mapping[str, _Pending], timeout: float) -> None:
        expected = {key for key, pending in waiting.items() if not pending.reply}
        can_block = len(expected) == len(waiting)
        self._long_poll.seconds = max(1, min(timeout, SERVER_POLL_SECONDS)) if can_block else 0
        for header, tree in self._pull(expected):
            pending = waiting[header.metadata.reply_to_message_id]
            limit = self._reply_limit(pending.request.content) + FRAMING_BYTES
            pending.reply = IncomingMessage(header, tree, limit)

    def _discard(self, pending: _Pending) -> None:
        """Remove a reply from the SuperLink, or else its request. The reply has removed that."""
        message = pending.reply.header if pending.reply else pending.request
        request = ConfirmMessageReceivedRequest(
            node=self.node,
            run_id=pending.request.metadata.run_id,
            message_object_id=message.metadata.message_id,
        )
        with suppress(httpx.HTTPError, FlowerError):  # The end of the run also removes it.
            self._runtime_client.ConfirmMessageReceived(request)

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
        request = PullAppMessagesRequest(reply_to_message_ids=StringList(vals=sorted(pending)))
        try:
            response = self._runtime_client.PullMessages(request)
        except httpx.HTTPStatusError, FlowerError:  # The SuperLink is busy; the caller retries.
            time.sleep(MAX_BACKOFF)
            return ()
        return zip(response.messages_list, response.message_object_trees, strict=True)

    def _read(self, pending: _Pending, seconds: float) -> Message | None:
        """Return the reply, an error if it is invalid or overdue, or None if it is incomplete."""
        incoming, request = pending.reply, pending.request
        if incoming is None:
            if seconds > request.metadata.ttl:
                return Message(Error(UNREADABLE, "the request expired"), reply_to=request)
            return None
        client = self._runtime_client
        run = request.metadata.run_id
        try:
            reply = incoming.read(make_pull_object_fn_protobuf(client.PullObject, self.node, run))
            if reply is None:
                return None
            if reply.metadata.reply_to_message_id != request.metadata.message_id:
                raise ValueError("The reply belongs to a different request.")
        except ObjectPullError:
            return Message(Error(REPLY_LOST, "the upload of the reply stalled"), reply_to=request)
        except Exception as error:
            return Message(Error(UNREADABLE, type(error).__name__), reply_to=request)
        return reply


def _is_training(request: Message) -> bool:
    return any(TRAINS in record for record in request.content.config_records.values())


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
