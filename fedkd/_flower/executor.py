"""Execute submitted runs on the server over Flower's wire protocol.

This replaces Flower's SuperExec, which would execute arbitrary code from a run's app bundle.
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

from fedkd._flower.chunking import FRAMING_BYTES, IncomingMessage, OutgoingMessage
from fedkd._flower.node import MAX_BACKOFF, LongPollInterceptor, backoff
from fedkd._flower.runtime import set_identity

logger = logging.getLogger(__name__)

ReplyLimit = Callable[[RecordDict], float]
ACQUIRE_TASK = "/flwr.proto.Runtime/AcquireTask"
UNREADABLE = 3  # Flower's error code for an unavailable message.
SERVER_POLL_SECONDS = 5.0


class RunQueue:
    """The SuperLink's queue of pending ServerApp runs. Other task types are ignored."""

    def __init__(self, server: str, ca: bytes, secret: bytes) -> None:
        signature = SuperExecAuthHttpInterceptor(
            master_secret=secret, protected_methods={ACQUIRE_TASK}
        )
        self._client = _runtime_client(server, ca, signature)

    def acquire(self) -> str | None:
        """Claim the next pending run and return its token, or None if the queue is empty."""
        request = AcquireTaskRequest(supported_task_types=[TaskType.SERVER_APP])
        return self._client.AcquireTask(request).token or None


class LongPollingGrid(HttpGrid):
    """A Flower grid that saves HTTP requests by batching messages and long-polling for replies."""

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
        """Send messages and return the replies that arrive within ``timeout`` seconds.

        A malformed or incomplete reply does not affect the other replies.
        """
        sent = list(messages)
        limits = [self._reply_limit(message.content) for message in sent]
        self._send(sent)
        waiting = {message.metadata.message_id: message for message in sent}
        max_bytes = dict(zip(waiting, limits, strict=True))
        in_transit: dict[str, IncomingMessage] = {}
        replies: list[Message] = []
        start = time.monotonic()
        while waiting and (timeout is None or time.monotonic() - start < timeout):
            remaining = math.inf if timeout is None else timeout - (time.monotonic() - start)
            # Do not block while chunks are in transit.
            self._long_poll.seconds = 0 if in_transit else min(remaining, SERVER_POLL_SECONDS)
            for header, tree in self._pull(waiting.keys() - in_transit.keys()):
                message_id = header.metadata.reply_to_message_id
                in_transit[message_id] = IncomingMessage(
                    header, tree, max_bytes[message_id] + FRAMING_BYTES
                )
            for message_id in list(in_transit):
                reply = self._read(in_transit[message_id], waiting[message_id])
                if reply is not None:
                    replies.append(reply)
                    del waiting[message_id], in_transit[message_id]
            if in_transit:
                backoff(start)
        return replies

    def _send(self, messages: Sequence[Message]) -> None:
        client = self._runtime_client
        batch = [OutgoingMessage.from_message(message) for message in messages]
        headers, trees = [item.header for item in batch], [item.tree for item in batch]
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
        client, run = self._runtime_client, request.metadata.run_id
        try:
            reply = incoming.read(make_pull_object_fn_protobuf(client.PullObject, self.node, run))
            if reply is None:
                return None
            if reply.metadata.reply_to_message_id != request.metadata.message_id:
                raise ValueError("The reply belongs to a different request.")
            if not incoming.is_inline:
                client.ConfirmMessageReceived(incoming.acknowledgment(self.node))
        except Exception as error:
            return Message(Error(UNREADABLE, type(error).__name__), reply_to=request)
        return reply


def _runtime_client(
    server: str, ca: bytes | None, *interceptors: ProtobufClientInterceptor
) -> RuntimeHttpClient:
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
    """Execute one run in a dedicated process and mirror its output to the run's log.

    Args:
        server: Address of the SuperLink.
        ca: CA certificate used to verify the SuperLink.
        token: Run token from :meth:`RunQueue.acquire`.
        main: ServerApp entry point.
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
        pass  # The submitter stopped the run.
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
