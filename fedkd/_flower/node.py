"""A client's connection to the server, by Flower's wire protocol.

Without Flower's own program, the SuperNode, which carries out whatever code a run brings.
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
CLIENT_POLL_SECONDS = 20.0  # seconds for which a question for messages is kept
MIN_BACKOFF, MAX_BACKOFF = 0.05, 1.0


def pause(since: float) -> None:
    """Sleep a tenth of the time that has passed since then: what takes long is asked for seldom."""
    waited = time.monotonic() - since
    time.sleep(min(max(waited / 10, MIN_BACKOFF), MAX_BACKOFF))


@dataclass
class LongPollInterceptor:
    """Lets the server keep a question for messages until there are some (RFC 7240, "wait")."""

    seconds: float = CLIENT_POLL_SECONDS

    def intercept(self, context: ProtobufRequestContext, call_next: ProtobufCall) -> httpx.Response:
        """Say so in a request's header."""
        if context.rpc_method.endswith("/PullMessages"):
            context.request.headers["prefer"] = f"wait={self.seconds:.0f}"
        return call_next(context)


@dataclass(frozen=True)
class ClientConnection:
    """A client's connection to the server, which knows it by its key."""

    node: Node
    _client: FleetHttpClient
    _retry: RetryInvoker = field(default_factory=make_simple_http_retry_invoker)
    _configs: dict[int, RunConfig] = field(default_factory=dict)

    def receive(self) -> tuple[Message, RunConfig] | None:
        """Return the next request and the configuration of its run; None where none comes."""
        found = self._retry.invoke(self._client.PullMessages, PullMessagesRequest(node=self.node))
        if not found.messages_list:
            return None
        arrival = IncomingMessage(found.messages_list[0], found.message_object_trees[0])
        try:
            return self._read(arrival), self._config(arrival.header.metadata.run_id)
        except RunNotRunningException:
            return None

    def send(self, reply: Message, seconds: float) -> None:
        """Send a reply that took so many seconds; nobody waits for it where the run has ended."""
        parcel = OutgoingMessage.from_message(reply)
        request = PushMessagesRequest(
            node=self.node,
            messages_list=[parcel.header],
            message_object_trees=[parcel.tree],
            clientapp_runtime_list=[seconds],
        )
        try:
            taken = self._retry.invoke(self._client.PushMessages, request)
            push = partial(self._retry.invoke, self._client.PushObject)
            place = (self.node, reply.metadata.run_id, taken.session_id)
            parcel.send_chunks(make_push_object_fn_protobuf(push, *place), taken.objects_to_push)
        except RunNotRunningException:
            return

    def _config(self, run: int) -> RunConfig:
        if run not in self._configs:
            request = GetRunRequest(node=self.node, run_id=run)
            reply = self._retry.invoke(self._client.GetRun, request)
            self._configs[run] = dict(run_from_proto(reply.run).override_config)
        return self._configs[run]

    def _read(self, arrival: IncomingMessage) -> Message:
        run, began = arrival.header.metadata.run_id, time.monotonic()
        pull = partial(self._retry.invoke, self._client.PullObject)
        pull_piece = make_pull_object_fn_protobuf(pull, self.node, run)
        while (message := arrival.read(pull_piece)) is None:
            pause(began)
        if not arrival.is_inline:
            receipt = arrival.acknowledgment(self.node)
            self._retry.invoke(self._client.ConfirmMessageReceived, receipt)
        return message


@contextmanager
def connect_client(server: str, ca: Path, key: Path) -> Iterator[ClientConnection]:
    """Connect to ``server`` as the node with this private key; ends the process once refused."""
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
        except RunNotRunningException:  # what Flower takes every refusal for
            sys.exit("The server refuses this node's key.")


@contextmanager
def _activated(client: FleetHttpClient, key: bytes) -> Iterator[Node]:
    """Tell the server that the node with this public key is online, until the end."""

    def beat() -> bool:
        request = SendNodeHeartbeatRequest(node=node, heartbeat_interval=HEARTBEAT_DEFAULT_INTERVAL)
        try:
            return bool(client.SendNodeHeartbeat(request).success)
        except httpx.HTTPError:
            return False

    request = ActivateNodeRequest(public_key=key, heartbeat_interval=HEARTBEAT_DEFAULT_INTERVAL)
    try:
        activated = make_simple_http_retry_invoker().invoke(client.ActivateNode, request)
    except httpx.HTTPStatusError as error:
        sys.exit(f"The server does not let this node in: {error.response.text}")
    node = Node(node_id=activated.node_id)
    heartbeat = HeartbeatSender(beat)
    heartbeat.start()
    try:
        yield node
    finally:
        if heartbeat.is_running:
            heartbeat.stop()
        with suppress(httpx.HTTPError):
            client.DeactivateNode(DeactivateNodeRequest(node_id=node.node_id))
