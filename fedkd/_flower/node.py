"""Connect a client to the server over Flower's wire protocol.

This replaces Flower's SuperNode, which would execute arbitrary code from a run's app bundle.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import httpx
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_ssh_private_key
from flwr.app import Message
from flwr.common.constant import HEARTBEAT_DEFAULT_INTERVAL
from flwr.common.serde import run_from_proto
from flwr.proto.fleet_pb2 import (
    ActivateNodeRequest,
    DeactivateNodeRequest,
    PullMessagesRequest,
    PushMessagesRequest,
)
from flwr.proto.heartbeat_pb2 import SendNodeHeartbeatRequest
from flwr.proto.node_pb2 import Node
from flwr.proto.run_pb2 import GetRunRequest
from flwr.supercore.heartbeat import HeartbeatSender
from flwr.supercore.inflatable.inflatable_protobuf_utils import (
    make_pull_object_fn_protobuf,
    make_push_object_fn_protobuf,
)
from flwr.supercore.interceptors import RuntimeVersionHttpInterceptor
from flwr.supercore.primitives.asymmetric import public_key_to_bytes
from flwr.supercore.protobuf.client import (
    ProtobufCall,
    ProtobufClientInterceptor,
    ProtobufRequestContext,
)
from flwr.supercore.retry import RetryInvoker, make_simple_http_retry_invoker
from flwr.supercore.run import RunNotRunningException
from flwr.supernode.fleet_http_client import FleetHttpClient
from flwr.supernode.node_auth_http_interceptor import NodeAuthHttpInterceptor

from fedkd._flower.chunking import IncomingMessage, OutgoingMessage

RunConfig = dict[str, bool | float | int | str]
CLIENT_POLL_SECONDS = 20.0
MIN_BACKOFF, MAX_BACKOFF = 0.05, 1.0


def backoff(since: float) -> None:
    """Sleep for a tenth of the time elapsed, so that slow transfers are polled less often."""
    waited = time.monotonic() - since
    time.sleep(min(max(waited / 10, MIN_BACKOFF), MAX_BACKOFF))


@dataclass
class LongPollInterceptor:
    """Ask the SuperLink to keep a pull request open until messages arrive (RFC 7240)."""

    seconds: float = CLIENT_POLL_SECONDS

    def intercept(self, context: ProtobufRequestContext, call_next: ProtobufCall) -> httpx.Response:
        """Add the ``Prefer: wait`` header when pulling messages."""
        if context.rpc_method.endswith("/PullMessages"):
            context.request.headers["prefer"] = f"wait={self.seconds:.0f}"
        return call_next(context)


@dataclass(frozen=True)
class ClientConnection:
    """A client's authenticated connection to the SuperLink."""

    node: Node
    _client: FleetHttpClient
    _retry: RetryInvoker = field(default_factory=make_simple_http_retry_invoker)
    _configs: dict[int, RunConfig] = field(default_factory=dict)

    def receive(self) -> tuple[Message, RunConfig] | None:
        """Return the next request and its run configuration, or None if there is none."""
        response = self._retry.invoke(
            self._client.PullMessages, PullMessagesRequest(node=self.node)
        )
        if not response.messages_list:
            return None
        incoming = IncomingMessage(response.messages_list[0], response.message_object_trees[0])
        try:
            return self._read(incoming), self._config(incoming.header.metadata.run_id)
        except RunNotRunningException:
            return None

    def send(self, reply: Message, seconds: float) -> None:
        """Send a reply with its processing time. The reply is dropped if the run has ended."""
        outgoing = OutgoingMessage.from_message(reply)
        request = PushMessagesRequest(
            node=self.node,
            messages_list=[outgoing.header],
            message_object_trees=[outgoing.tree],
            clientapp_runtime_list=[seconds],
        )
        with suppress(RunNotRunningException):
            response = self._retry.invoke(self._client.PushMessages, request)
            push = partial(self._retry.invoke, self._client.PushObject)
            session = (self.node, reply.metadata.run_id, response.session_id)
            outgoing.send_chunks(
                make_push_object_fn_protobuf(push, *session), response.objects_to_push
            )

    def _config(self, run: int) -> RunConfig:
        if run not in self._configs:
            request = GetRunRequest(node=self.node, run_id=run)
            reply = self._retry.invoke(self._client.GetRun, request)
            self._configs[run] = dict(run_from_proto(reply.run).override_config)
        return self._configs[run]

    def _read(self, incoming: IncomingMessage) -> Message:
        run, start = incoming.header.metadata.run_id, time.monotonic()
        pull = partial(self._retry.invoke, self._client.PullObject)
        pull_chunk = make_pull_object_fn_protobuf(pull, self.node, run)
        while (message := incoming.read(pull_chunk)) is None:
            backoff(start)
        if not incoming.is_inline:
            receipt = incoming.acknowledgment(self.node)
            self._retry.invoke(self._client.ConfirmMessageReceived, receipt)
        return message


@contextmanager
def connect_client(server: str, ca: Path, key: Path) -> Iterator[ClientConnection]:
    """Connect to ``server`` with a node's private key. Exit the process if the key is rejected."""
    private = load_ssh_private_key(key.read_bytes(), None)
    assert isinstance(private, ec.EllipticCurvePrivateKey)
    public = private.public_key()
    interceptors: list[ProtobufClientInterceptor] = [
        RuntimeVersionHttpInterceptor(component_name="SuperNode"),
        NodeAuthHttpInterceptor(private, public),
        LongPollInterceptor(),
    ]
    with FleetHttpClient.from_server_address(server, False, str(ca), interceptors) as client:
        try:
            with _activated(client, public_key_to_bytes(public)) as node:
                yield ClientConnection(node, client)
        except RunNotRunningException:  # Flower raises this for every refused request.
            sys.exit("The server rejected this node's key.")


@contextmanager
def _activated(client: FleetHttpClient, key: bytes) -> Iterator[Node]:
    """Activate the node and send heartbeats until the context exits."""

    def send_heartbeat() -> bool:
        request = SendNodeHeartbeatRequest(node=node, heartbeat_interval=HEARTBEAT_DEFAULT_INTERVAL)
        try:
            return bool(client.SendNodeHeartbeat(request).success)
        except httpx.HTTPError:
            return False

    request = ActivateNodeRequest(public_key=key, heartbeat_interval=HEARTBEAT_DEFAULT_INTERVAL)
    try:
        activated = make_simple_http_retry_invoker().invoke(client.ActivateNode, request)
    except httpx.HTTPStatusError as error:
        sys.exit(f"The server refused to activate this node: {error.response.text}")
    node = Node(node_id=activated.node_id)
    heartbeat = HeartbeatSender(send_heartbeat)
    heartbeat.start()
    try:
        yield node
    finally:
        if heartbeat.is_running:
            heartbeat.stop()
        with suppress(httpx.HTTPError):
            client.DeactivateNode(DeactivateNodeRequest(node_id=node.node_id))
