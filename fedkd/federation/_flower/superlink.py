"""Flower's SuperLink, with two patches and a self-test that proves them active.

Its state is kept in memory. Everything durable is in fedkd's roster, jobs and run directories.
"""

from __future__ import annotations

import asyncio
import base64
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx
from fastapi import HTTPException
from flwr.app import Message
from flwr.common import constant
from flwr.proto import fleet_pb2 as fleet
from flwr.proto.message_pb2 import Message as ProtoMessage
from flwr.proto.message_pb2 import ObjectTree
from flwr.proto.node_pb2 import Node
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
from flwr.superlink.servicer.fleet import fleet_handlers
from flwr.supernode.fleet_http_client import FleetHttpClient
from flwr.supernode.node_auth_http_interceptor import NodeAuthHttpInterceptor

from fedkd.errors import DeployError
from fedkd.federation._flower.chunking import FRAMING_BYTES, MAX_INLINE_BYTES
from fedkd.federation._flower.http_clients import flower_client
from fedkd.federation.network import WRONG_CLOCK

FLEET_PREFIX = "/v1/fleet/"
RUNTIME_PREFIX = "/v1/runtime/"
NODE_KEY = FLEET_HTTP_PUBLIC_KEY_HEADER
RUN_TOKEN = TASK_TOKEN_HEADER
MAX_DELIVERIES = 10
OFFLINE_SECONDS = 20
_ONLY_REPLIES = "A node may only send replies under its own node ID."
_push_messages = fleet_handlers.push_messages


def push_replies(
    request: fleet.PushMessagesRequest, state: LinkState
) -> fleet.PushMessagesResponse:
    """Accept only a node's own replies. Flower would let it send requests as the server."""
    for message in request.messages_list:
        is_sender = message.metadata.src_node_id == request.node.node_id
        if not is_sender or not message.metadata.reply_to_message_id:
            raise HTTPException(403, _ONLY_REPLIES)
        if message.ByteSize() > MAX_INLINE_BYTES + FRAMING_BYTES:  # Replies are pulled in bulk.
            raise HTTPException(403, "Large replies must be sent in chunks.")
    return _push_messages(request=request, state=state)


class RecoveringState(InMemoryLinkState):
    """Flower's node and message store, changed to survive client crashes and lost responses."""

    def __init__(self, state: LinkState) -> None:
        super().__init__(state.federation_manager, state.object_store)
        self.deliveries: dict[int, Counter[str]] = {}
        self._latest_replies: dict[int, ObjectTree] = {}  # by node

    def store_message_and_object_tree(
        self, message: Message, object_tree: ObjectTree, session_id: str
    ) -> tuple[bool, list[str]]:
        """Store a message, and return whether it was accepted and which chunks are missing.

        A client sends a reply's header again if the response was lost. If the ServerApp has read
        the header by then, Flower would decline it, and then wait in vain for the chunks.
        """
        node = message.metadata.src_node_id
        with self.lock:
            stored, missing = super().store_message_and_object_tree(
                message, object_tree, session_id
            )
            if stored and message.metadata.reply_to_message_id:
                self._latest_replies[node] = object_tree
            elif object_tree.children and self._latest_replies.get(node) == object_tree:
                return True, self.preregister_object_tree(object_tree, session_id)
            return stored, missing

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

    def get_message_ins(self, node_id: int, limit: int | None, **options: Any) -> list[Message]:
        """Deliver a pending request again: a client only pulls while it is idle."""
        with self.lock:
            counts = self.deliveries.setdefault(node_id, Counter())
            for key in list(counts):
                message = self.message_ins_store.get(key)
                if message is None or key in self.message_ins_id_to_message_res_id:
                    del counts[key]
                elif counts[key] < MAX_DELIVERIES:
                    message.metadata.delivered_at = ""
                else:
                    self.delete_messages({key})
            messages = super().get_message_ins(node_id, limit, **options)
            counts.update(message.metadata.message_id for message in messages)
            return messages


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
        fleet_handlers.push_messages = push_replies
        factory = self.app.state.linkstate_factory
        self.state = factory.state_instance = RecoveringState(factory.state())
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
        """Exercise each patch through Flower's routes; raise :class:`DeployError` if one fails."""
        private, public = asymmetric.generate_key_pairs()
        key = asymmetric.public_key_to_bytes(public)
        node = Node(node_id=self.set_keys([key])[key])
        passed = False
        signer = NodeAuthHttpInterceptor(private, public)
        http = httpx.Client(base_url="https://localhost", trust_env=False)
        with flower_client(FleetHttpClient, http, signer, self) as client:
            try:
                client.PullMessages(fleet.PullMessagesRequest(node=node))
                forged = fleet.PushMessagesRequest(node=node, messages_list=[ProtoMessage()])
                client.PushMessages(forged)
            except httpx.HTTPStatusError as error:
                passed = _ONLY_REPLIES in error.response.text
        self.set_keys([])
        if not passed or node.node_id not in self.state.deliveries:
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
