"""Flower's SuperLink, with a stricter message store and a self-test that proves it active.

Its state is kept in memory. Everything durable is in fedkd's roster, jobs and run directories.
"""

import asyncio
import base64
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from threading import RLock
from typing import Any
from unittest.mock import patch

import httpx
from fastapi import HTTPException
from flwr.app import Error, Message
from flwr.common import constant
from flwr.common.serde import message_to_proto
from flwr.proto import fleet_pb2 as fleet
from flwr.proto.message_pb2 import Message as ProtoMessage
from flwr.proto.message_pb2 import Metadata, ObjectTree
from flwr.proto.node_pb2 import Node
from flwr.proto.recorddict_pb2 import RecordDict
from flwr.server.superlink.linkstate import InMemoryLinkState, LinkState
from flwr.supercore.constant import (
    FLEET_HTTP_PUBLIC_KEY_HEADER,
    FLEET_HTTP_SIGNATURE_HEADER,
    TASK_TOKEN_HEADER,
)
from flwr.supercore.primitives import asymmetric
from flwr.supercore.protobuf.client import ProtobufCall, ProtobufRequestContext
from flwr.superlink.cli.flower_superlink import SuperLinkLifespan, _parse_superlink_lifespan_config
from flwr.superlink.main import create_app
from flwr.supernode.fleet_http_client import FleetHttpClient
from flwr.supernode.node_auth_http_interceptor import NodeAuthHttpInterceptor

from fedkd.errors import DeployError
from fedkd.federation._flower.chunking import (
    FRAMING_BYTES,
    MAX_INLINE_BYTES,
    UNREADABLE,
    OutgoingMessage,
)
from fedkd.federation._flower.http_clients import flower_client
from fedkd.federation.network import WRONG_CLOCK

FLEET_PREFIX = "/v1/fleet/"
RUNTIME_PREFIX = "/v1/runtime/"
NODE_KEY = FLEET_HTTP_PUBLIC_KEY_HEADER
RUN_TOKEN = TASK_TOKEN_HEADER
MAX_DELIVERIES = 10
OFFLINE_SECONDS = 20
_ONLY_REPLIES = "A node may only reply to the requests that the server has sent to it."


class RequestReplyState(InMemoryLinkState):
    """Flower's node and message store, restricted to the server's requests and one reply to each.

    Flower would let a node write to other nodes, and answer their requests. It delivers a message
    until that is acknowledged. Here, the reply acknowledges a request, so a client that crashes
    before it replies receives the request again.

    Attributes:
        deliveries: How often each unanswered request has been delivered, by its ID.
    """

    def __init__(self, state: LinkState) -> None:
        super().__init__(state.federation_manager, state.object_store)
        self.deliveries: Counter[str] = Counter()
        self._reply_lock = RLock()

    def store_message_and_object_tree(
        self, message: Message, object_tree: ObjectTree, session_id: str
    ) -> tuple[bool, list[str]]:
        """Store a message, and return whether it was accepted and which chunks are missing.

        A reply is ignored if its request was answered or withdrawn. The same reply may come again,
        since a client repeats it if the response was lost.

        Raises:
            HTTPException: If a node sends anything but a reply to one of its own requests.
        """
        metadata = message.metadata
        if metadata.src_node_id == constant.SUPERLINK_NODE_ID:
            return super().store_message_and_object_tree(message, object_tree, session_id)
        self._check_reply(message)
        request_id = metadata.reply_to_message_id
        with self._reply_lock:
            request = self.message_store.get(request_id)
            is_awaited = request is not None and request.message is not None
            if not is_awaited and metadata.message_id not in self.message_store:
                return False, []
            stored, missing = super().store_message_and_object_tree(
                message, object_tree, session_id
            )
            if stored:
                self.acknowledge_messages([request_id])
            return stored, missing

    def _check_reply(self, reply: Message) -> None:
        metadata = reply.metadata
        request = self.message_store.get(metadata.reply_to_message_id)
        is_to_server = metadata.dst_node_id == constant.SUPERLINK_NODE_ID
        is_foreign = request is not None and request.metadata.dst_node_id != metadata.src_node_id
        if is_foreign or not (is_to_server and metadata.reply_to_message_id):
            raise HTTPException(403, _ONLY_REPLIES)
        # The server pulls many replies in one response.
        if message_to_proto(reply).ByteSize() > MAX_INLINE_BYTES + FRAMING_BYTES:
            raise HTTPException(403, "Large replies must be sent in chunks.")

    def store_object(
        self, run_id: int, session_id: str, object_id: str, object_content: bytes
    ) -> bool:
        """Store a chunk, and return whether it is there. Flower would decline a repeated one.

        Args:
            run_id: The run of the chunk's message.
            session_id: The upload session that Flower opened for that message.
            object_id: The chunk's hash.
            object_content: Its bytes.
        """
        is_new = super().store_object(run_id, session_id, object_id, object_content)
        return is_new or self.object_store.get(object_id) == object_content

    def get_messages(self, *, dst_node_id: int, **filters: Any) -> list[Message]:
        """Return the pending messages, and fail a request that keeps crashing its client."""
        messages = super().get_messages(dst_node_id=dst_node_id, **filters)
        if dst_node_id == constant.SUPERLINK_NODE_ID:
            return messages
        self.deliveries.update(message.metadata.message_id for message in messages)
        deliverable = []
        for message in messages:
            if self.deliveries[message.metadata.message_id] <= MAX_DELIVERIES:
                deliverable.append(message)
                continue
            failure = Message(Error(UNREADABLE, "the client never replied"), reply_to=message)
            tree = OutgoingMessage.from_message(failure).tree
            session = self.start_session(message.metadata.run_id)
            self.store_message_and_object_tree(failure, tree, session)
        return deliverable

    def cleanup_run(self, run_id: int) -> None:
        """Discard a run's messages, including the metadata that Flower would keep forever."""
        super().cleanup_run(run_id)
        with self._reply_lock, self.lock_message_store:
            for key, record in list(self.message_store.items()):
                if record.metadata.run_id == run_id and record.message is None:
                    del self.message_store[key]
                    del self.deliveries[key]


class SuperLink:
    """The patched SuperLink of a server directory. ``app`` is its ASGI application."""

    def __init__(self, folder: Path) -> None:
        options = [
            *("flower-superlink", "--isolation=process", "--enable-supernode-auth"),
            "--disable-runtime-dependency-installation",
            f"--superexec-auth-secret-file={folder / 'executor.secret'}",
            f"--ssl-ca-certfile={folder / 'ca.crt'}",
            f"--ssl-certfile={folder / 'server.crt'}",
            f"--ssl-keyfile={folder / 'server.key'}",
        ]
        with patch("sys.argv", options):
            self.app = create_app(_parse_superlink_lifespan_config(), SuperLinkLifespan)
        factory = self.app.state.linkstate_factory
        self.state = factory.state_instance = RequestReplyState(factory.state())
        self._nodes: dict[bytes, int] = {}

    def set_keys(self, keys: Collection[bytes]) -> dict[bytes, int]:
        """Register exactly these PEM-encoded public keys, and return their node IDs."""
        owner = constant.NOOP_FLWR_AID
        with self.state.lock:
            for key in self._nodes.keys() - keys:
                self.state.delete_node(owner, self._nodes.pop(key))
            for key in keys - self._nodes.keys():
                self._nodes[key] = self.state.create_node(owner, constant.NOOP_ACCOUNT_NAME, key, 0)
            return dict(self._nodes)

    def heartbeat(self, node_id: int) -> None:
        """Mark a node as online. Unlike Flower's activation, this works right after a crash."""
        interval = OFFLINE_SECONDS / constant.HEARTBEAT_PATIENCE
        self.state.acknowledge_node_heartbeat(node_id, interval)

    def stop_runs(self) -> None:
        """Stop all runs and discard their messages."""
        for run in list(self.state.run_ids):
            self.state.stop_run(run)
            self.state.cleanup_run(run)

    def online(self) -> set[int]:
        """Return the IDs of the nodes whose heartbeat is current."""
        return {node.node_id for node in self.state.get_node_info(statuses=["online"])}

    def self_test(self) -> None:
        """Forge requests through Flower's routes; raise :class:`DeployError` unless they fail.

        One has the node's own ID, which our store refuses. The other has the server's, which the
        store trusts, and which Flower must therefore refuse.
        """
        private, public = asymmetric.generate_key_pairs()
        key = asymmetric.public_key_to_bytes(public)
        node = Node(node_id=self.set_keys([key])[key])
        senders = node.node_id, constant.SUPERLINK_NODE_ID
        refused = []
        signer = NodeAuthHttpInterceptor(private, public)
        http = httpx.Client(base_url="https://localhost", trust_env=False)
        with flower_client(FleetHttpClient, http, signer, self) as client:
            for sender in senders:
                metadata = Metadata(src_node_id=sender, message_type="query")
                forged = ProtoMessage(metadata=metadata, content=RecordDict())
                request = fleet.PushMessagesRequest(
                    node=node, messages_list=[forged], message_object_trees=[ObjectTree()]
                )
                try:
                    client.PushMessages(request)
                except httpx.HTTPStatusError as error:
                    if error.response.status_code == httpx.codes.FORBIDDEN:
                        refused.append(error.response.text)
        self.set_keys([])
        if len(refused) < len(senders) or _ONLY_REPLIES not in refused[0]:
            message = "fedkd's patches have no effect on the installed Flower, so it is unsafe."
            hint = "Install the Flower version listed in image/constraints.txt."
            raise DeployError(message, code="self_test_failed", hint=hint)

    def intercept(self, context: ProtobufRequestContext, call_next: ProtobufCall) -> httpx.Response:
        """Send a request of the self-test to the application, without a network."""
        transport = httpx.ASGITransport(self.app, raise_app_exceptions=False)
        return asyncio.run(httpx.AsyncClient(transport=transport).send(context.request))


def signing_key(headers: Mapping[str, str]) -> bytes | None:
    """Return the public key that signed a request's recent timestamp, as Flower's nodes do.

    Raises:
        DeployError: If the signature is valid, but its time is outside Flower's replay window.
    """
    with suppress(KeyError, ValueError, TypeError):
        key = base64.b64decode(headers[NODE_KEY])
        timestamp = headers[constant.TIMESTAMP_HEADER]
        signature = base64.b64decode(headers[FLEET_HTTP_SIGNATURE_HEADER])
        age = (datetime.now(UTC) - datetime.fromisoformat(timestamp)).total_seconds()
        public = asymmetric.bytes_to_public_key(key)
        if asymmetric.verify_signature(public, timestamp.encode(), signature):
            _check_age(age)
            return key
    return None


def _check_age(seconds: float) -> None:
    if not -constant.SYSTEM_TIME_TOLERANCE < seconds < constant.TIMESTAMP_TOLERANCE:
        direction = "ahead of" if seconds < 0 else "behind"
        raise DeployError(
            f"This client's clock is too far {direction} the server's, which reads $value.",
            value=f"{datetime.now(UTC):%F %R} UTC",
            code=WRONG_CLOCK,
            hint="Compare that with `date -u`, and synchronize the clock that is wrong.",
        )
