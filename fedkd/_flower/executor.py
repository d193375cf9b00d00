"""What the server does with the runs that are submitted to it, by Flower's wire protocol.

Without Flower's own executor, which carries out whatever code a run brings.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from queue import Queue

import httpx
from flwr.app import Context, Error, Message, RecordDict
from flwr.common.constant import SubStatus
from flwr.common.serde import context_from_proto, run_from_proto
from flwr.proto.message_pb2 import Message as ProtoMessage
from flwr.proto.message_pb2 import ObjectTree
from flwr.proto.runtime_pb2 import (
    AcquireTaskRequest,
    PullAppMessagesRequest,
    PullTaskInputRequest,
    PushAppMessagesRequest,
    PushTaskOutputRequest,
)
from flwr.serverapp import Grid
from flwr.supercore.constant import TaskType
from flwr.supercore.heartbeat import HeartbeatSender, make_task_heartbeat_fn_http
from flwr.supercore.inflatable.inflatable_protobuf_utils import (
    make_pull_object_fn_protobuf,
    make_push_object_fn_protobuf,
)
from flwr.supercore.interceptors import (
    RuntimeTokenHttpInterceptor,
    RuntimeVersionHttpInterceptor,
    SuperExecAuthHttpInterceptor,
)
from flwr.supercore.logger import (
    mirror_output_to_queue,
    start_log_uploader,
    stop_log_uploader,
)
from flwr.supercore.protobuf.client import ProtobufClientInterceptor
from flwr.supercore.retry import make_simple_http_retry_invoker
from flwr.supercore.run import RunNotRunningException
from flwr.supercore.runtime import RuntimeHttpClient
from flwr.superlink.grid import HttpGrid

from fedkd._flower.chunking import FRAMING, IncomingMessage, OutgoingMessage
from fedkd._flower.node import MAX_BACKOFF, LongPollInterceptor, pause
from fedkd._flower.runtime import set_identity

logger = logging.getLogger(__name__)

ReplyLimit = Callable[[RecordDict], float]
ACQUIRE_TASK = "/flwr.proto.Runtime/AcquireTask"
UNREADABLE = 3  # Flower's number for a reply that cannot be had
SERVER_POLL_SECONDS = 5.0  # seconds for which a question for messages is kept


class RunQueue:
    """The runs that wait at the server; tasks of any other kind stay where they are."""

    def __init__(self, server: str, ca: bytes, secret: bytes) -> None:
        signature = SuperExecAuthHttpInterceptor(
            master_secret=secret, protected_methods={ACQUIRE_TASK}
        )
        self._client = _runtime_client(server, ca, signature)

    def acquire(self) -> str | None:
        """Return the token of the next run that is to start, or None."""
        request = AcquireTaskRequest(supported_task_types=[TaskType.SERVER_APP])
        return self._client.AcquireTask(request).token or None


class LongPollingGrid(HttpGrid):
    """Flower's way from the server to the clients with fewer requests, which wait for replies."""

    def __init__(self, server: str, ca: bytes, token: str, max_reply_bytes: ReplyLimit) -> None:
        super().__init__(server, root_certificates=ca, token=token)
        self._reply_limit = max_reply_bytes

    def _connect(self) -> None:
        self._prefer = LongPollInterceptor()
        self._client = _runtime_client(
            self._addr, self._cert, RuntimeTokenHttpInterceptor(token=self._token), self._prefer
        )

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send the messages and return the replies that came within ``timeout`` seconds.

        One that cannot be read, or of which a piece never comes, costs no other.
        """
        sent = list(messages)
        limits = [self._reply_limit(message.content) for message in sent]
        self._send(sent)
        waiting = {message.metadata.message_id: message for message in sent}
        largest = dict(zip(waiting, limits, strict=True))
        arrivals: dict[str, IncomingMessage] = {}
        replies: list[Message] = []
        began = time.monotonic()
        while waiting and (timeout is None or time.monotonic() - began < timeout):
            left = math.inf if timeout is None else timeout - (time.monotonic() - began)
            # Pieces on their way are looked for at once.
            self._prefer.seconds = 0 if arrivals else min(left, SERVER_POLL_SECONDS)
            for head, tree in self._pull(waiting.keys() - arrivals.keys()):
                identifier = head.metadata.reply_to_message_id
                arrivals[identifier] = IncomingMessage(head, tree, largest[identifier] + FRAMING)
            for identifier in list(arrivals):
                reply = self._read(arrivals[identifier], waiting[identifier])
                if reply is not None:
                    replies.append(reply)
                    del waiting[identifier], arrivals[identifier]
            if arrivals:
                pause(began)
        return replies

    def _send(self, messages: Sequence[Message]) -> None:
        """Send messages, all in one request but for the pieces of large ones."""
        parcels, client = (
            [OutgoingMessage.from_message(message) for message in messages],
            self._runtime_client,
        )
        heads, trees = [parcel.header for parcel in parcels], [parcel.tree for parcel in parcels]
        taken = client.PushMessages(
            PushAppMessagesRequest(messages_list=heads, message_object_trees=trees)
        )
        place = (self.node, heads[0].metadata.run_id, taken.session_id)
        push = make_push_object_fn_protobuf(client.PushObject, *place)
        for parcel in parcels:
            parcel.send_chunks(push, taken.objects_to_push)

    def _pull(self, pending: Collection[str]) -> Iterable[tuple[ProtoMessage, ObjectTree]]:
        """Return the replies, or their heads, that have come since."""
        if not pending:
            return ()
        request = PullAppMessagesRequest(message_ids=sorted(pending))
        try:
            found = self._runtime_client.PullMessages(request)
        except httpx.HTTPStatusError:  # the server is busy, and asked again
            time.sleep(MAX_BACKOFF)
            return ()
        return zip(found.messages_list, found.message_object_trees, strict=True)

    def _read(self, arrival: IncomingMessage, request: Message) -> Message | None:
        """Return the reply to a request once it is whole; an error where it cannot be one."""
        client, run = self._runtime_client, request.metadata.run_id
        try:
            reply = arrival.read(make_pull_object_fn_protobuf(client.PullObject, self.node, run))
            if reply is None:
                return None
            if reply.metadata.reply_to_message_id != request.metadata.message_id:
                raise ValueError("it answers another request")
            if not arrival.is_inline:
                client.ConfirmMessageReceived(arrival.acknowledgment(self.node))
        except Exception as error:
            return Message(Error(UNREADABLE, type(error).__name__), reply_to=request)
        return reply


def _runtime_client(
    server: str, ca: bytes | None, *interceptors: ProtobufClientInterceptor
) -> RuntimeHttpClient:
    """Return a client for what the server's executor and its runs may ask."""
    return RuntimeHttpClient.from_server_address(
        server_address=server,
        insecure=False,
        root_certificates=ca,
        interceptors=[RuntimeVersionHttpInterceptor(component_name="fedkd"), *interceptors],
        retry_invoker=make_simple_http_retry_invoker(),
    )


def execute_run(
    server: str,
    ca: bytes,
    token: str,
    main: Callable[[Grid, Context], None],
    max_reply_bytes: ReplyLimit,
) -> None:
    """Carry out one run in this process, which ends with it; what it prints goes to its log.

    Args:
        server: address of the SuperLink.
        ca: certificate of the authority that signed the server's.
        token: the run's.
        main: what to do with the clients, and the run's configuration in its context.
        max_reply_bytes: Maps the content of a request to the maximum size of its reply in bytes.
    """
    output: Queue[str | None] = Queue()
    mirror_output_to_queue(output)
    grid = LongPollingGrid(server, ca, token, max_reply_bytes)
    client = grid._runtime_client
    heartbeat = HeartbeatSender(make_task_heartbeat_fn_http(client))
    heartbeat.start()
    task = client.PullTaskInput(PullTaskInputRequest())
    set_identity(task.context.node_id, task.run.run_id, task.task_id)
    run, context = run_from_proto(task.run), context_from_proto(task.context)
    context.run_config = dict(run.override_config)
    grid.set_run(run)
    log = start_log_uploader(output, 0, run.run_id, client)
    outcome, details = SubStatus.FAILED, "stopped"
    try:
        main(grid, context)
        outcome, details = SubStatus.COMPLETED, ""
    except (KeyboardInterrupt, RunNotRunningException):
        pass  # whoever sent the run has stopped it
    except Exception as error:
        logger.exception("The run failed.")
        details = f"{type(error).__name__}: {error}"
    finally:
        stop_log_uploader(output, log)
        with suppress(RunNotRunningException):
            client.PushTaskOutput(PushTaskOutputRequest(sub_status=outcome, details=details))
        if heartbeat.is_running:
            heartbeat.stop()
        grid.close()
