"""Connect a client to the server over Flower's wire protocol.

This replaces Flower's SuperNode, which would execute arbitrary code from a run's app bundle.
"""

from __future__ import annotations

import logging
import ssl
import time
from base64 import b64encode
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from pathlib import Path
from typing import TypeVar

import httpx
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from flwr.app import Message, UserConfig
from flwr.common.constant import TIMESTAMP_HEADER
from flwr.common.serde import message_from_proto, run_from_proto
from flwr.proto.fleet_pb2 import DeactivateNodeRequest, PullMessagesRequest, PushMessagesRequest
from flwr.proto.message_pb2 import PushObjectRequest
from flwr.proto.node_pb2 import Node
from flwr.proto.run_pb2 import GetRunRequest
from flwr.supercore.constant import FLEET_HTTP_PUBLIC_KEY_HEADER, FLEET_HTTP_SIGNATURE_HEADER
from flwr.supercore.inflatable.inflatable_protobuf_utils import (
    make_pull_object_fn_protobuf,
)
from flwr.supercore.primitives.asymmetric import public_key_to_bytes, sign_message
from flwr.supercore.protobuf.client import ProtobufCall, ProtobufRequestContext
from flwr.supercore.protobuf.constants import PROTOBUF_MEDIA_TYPE
from flwr.supernode.fleet_http_client import FleetHttpClient

from fedkd.errors import DeployError
from fedkd.federation._flower.chunking import IncomingMessage, OutgoingMessage
from fedkd.federation._flower.http_clients import flower_client
from fedkd.federation.deployment_settings import PROBE_HEADER
from fedkd.federation.network import BODY_LIMIT, UPLOAD_FAILED, open_http

logger = logging.getLogger(__name__)

T = TypeVar("T")
CLIENT_POLL_SECONDS = 20.0
MIN_BACKOFF = 0.05
MAX_BACKOFF = 1.0
MAX_FAILURES = 30  # of one request, while heartbeats get through
# Flower accepts signatures that are -5 to 300 seconds old. Backdating them makes that same window
# cover clocks that are two minutes fast or slow, and leaves time for a slow upload.
BACKDATE = timedelta(seconds=135)
_PUSH_MESSAGES = "/v1/fleet/push-messages"
_PUSH_OBJECT = "/v1/fleet/push-object"
_CHUNK_OVERHEAD_BYTES = 256  # The IDs that are sent with a chunk.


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
class BlockedUpload:
    """An HTTP request that does not reach the server, although heartbeats do.

    Attributes:
        path: Its route, since a proxy can have a limit for each.
        size: The size of its body in bytes.
        code: ``BODY_LIMIT`` or ``UPLOAD_FAILED``.
    """

    path: str
    size: int
    code: str


class ClientConnection:
    """A client's authenticated connection to the SuperLink.

    Args:
        server: Address as ``HOST:PORT``.
        ca: The only CA certificate to trust.
        key: Returns the client's private key, which may be rotated at any time.
        headers: Headers of every request.
        max_bytes: Size limit of each response and each reassembled message.

    Attributes:
        is_online: Whether the latest heartbeat got through. Its sender keeps this up to date.
    """

    def __init__(
        self,
        server: str,
        ca: Path,
        key: Callable[[], EllipticCurvePrivateKey],
        headers: Mapping[str, str],
        max_bytes: int,
    ) -> None:
        self.node = Node()  # The server assigns a new ID whenever it restarts.
        self._key = key
        self.max_bytes = max_bytes
        self.is_online = False
        self._checked_chunk_bytes = 0
        self.http = open_http(server, ssl.create_default_context(cafile=ca), max_bytes)
        self.http.headers.update(headers)
        self.http.timeout = httpx.Timeout(CLIENT_POLL_SECONDS + 10)
        self.http.event_hooks["request"].append(self._sign)
        self._client = flower_client(FleetHttpClient, self.http, LongPollInterceptor())
        self.run_config = lru_cache(maxsize=4)(self._run_config)

    def receive(self) -> tuple[Message, DeployError | None] | None:
        """Return the next request, if any. One that is too large comes empty, with an error."""
        response = self._client.PullMessages(PullMessagesRequest(node=self.node))
        if not response.messages_list:
            return None
        header = response.messages_list[0]
        start = time.monotonic()
        incoming = IncomingMessage(header, response.message_object_trees[0], self.max_bytes)
        run = header.metadata.run_id
        pull = make_pull_object_fn_protobuf(
            partial(self._retry, self._client.PullObject), self.node, run
        )
        try:
            while (message := incoming.read(pull)) is None:
                backoff(start)
        except DeployError as error:
            return message_from_proto(header), error
        return message, None

    def send(self, reply: Message) -> BlockedUpload | None:
        """Send a reply, retrying for as long as the network is down.

        Returns:
            None if the reply has reached the server, and otherwise the upload that did not.

        Raises:
            httpx.HTTPStatusError: If the server itself declines it, as when the run has stopped.
        """
        outgoing = OutgoingMessage.from_message(reply)
        request = PushMessagesRequest(
            node=self.node, messages_list=[outgoing.header], message_object_trees=[outgoing.tree]
        )
        sizes = (len(chunk.deflate()) + _CHUNK_OVERHEAD_BYTES for chunk in outgoing.chunks.values())
        chunk_bytes = max(sizes, default=0)
        upload = _PUSH_OBJECT, chunk_bytes
        try:
            # Once the server has a reply's header, it takes no refusal in the reply's place.
            # So find out beforehand whether the largest chunk can follow.
            if chunk_bytes > self._checked_chunk_bytes:
                self._retry(self._send_zeros, *upload)
                self._checked_chunk_bytes = chunk_bytes
            upload = _PUSH_MESSAGES, request.ByteSize()
            response = self._retry(self._client.PushMessages, request)
            upload = _PUSH_OBJECT, chunk_bytes
            push = partial(self._push_chunk, reply.metadata.run_id, response.session_id)
            outgoing.send_chunks(push, response.objects_to_push)
        except (DeployError, httpx.HTTPError) as error:
            self._checked_chunk_bytes = 0
            is_too_large = isinstance(error, DeployError) and error.code == BODY_LIMIT
            blocked = BlockedUpload(*upload, BODY_LIMIT if is_too_large else UPLOAD_FAILED)
            if isinstance(error, httpx.HTTPStatusError) and self.can_send(blocked):
                raise
            return blocked
        return None

    def can_send(self, upload: BlockedUpload) -> bool:
        """Return whether an upload of this size would now reach the server."""
        try:
            self._send_zeros(upload.path, upload.size)
        except (DeployError, httpx.TransportError):
            return False
        return True

    def close(self) -> None:
        """Tell the server that this client is going offline."""
        self.http.timeout = httpx.Timeout(MAX_BACKOFF)
        with suppress(httpx.HTTPError, DeployError):
            self._client.DeactivateNode(DeactivateNodeRequest(node_id=self.node.node_id))

    def _run_config(self, run: int) -> UserConfig:
        reply = self._retry(self._client.GetRun, GetRunRequest(node=self.node, run_id=run))
        return dict(run_from_proto(reply.run).override_config)

    def _send_zeros(self, path: str, size: int) -> None:
        """Test whether an upload reaches the server, and raise the error if it does not."""
        headers = {"content-type": PROTOBUF_MEDIA_TYPE, PROBE_HEADER: "1"}
        status = self.http.post(path, content=bytes(size), headers=headers).status_code
        # A server of version 0.8 ignores the header, and rejects the body as malformed.
        if status not in (httpx.codes.NO_CONTENT, httpx.codes.BAD_REQUEST):
            raise httpx.ProxyError(f"an upload was refused with HTTP {status}")

    def _push_chunk(self, run: int, session: str, name: str, content: bytes) -> None:
        request = PushObjectRequest(
            node=self.node, run_id=run, session_id=session, object_id=name, object_content=content
        )
        # If only a response was lost, the server declines the repeated chunk. Flower's own
        # function would take that for an error, and abandon the other chunks.
        self._retry(self._client.PushObject, request)

    def _retry(self, call: Callable[..., T], *arguments: object) -> T:
        """Repeat a request throughout an outage. Give up only if it alone keeps failing."""
        failures = 0
        while True:
            try:
                return call(*arguments)
            except httpx.TransportError as error:
                failures = failures + 1 if self.is_online else 0
                if failures == 1:
                    logger.warning("Retrying after %.1000r", error)
                if failures >= MAX_FAILURES:
                    raise
            time.sleep(MAX_BACKOFF)

    def _sign(self, request: httpx.Request) -> None:
        """Add the headers with which Flower authenticates a node."""
        key = self._key()
        timestamp = (datetime.now(UTC) - BACKDATE).isoformat()
        public_key = public_key_to_bytes(key.public_key())
        signature = sign_message(key, timestamp.encode())
        request.headers[TIMESTAMP_HEADER] = timestamp
        request.headers[FLEET_HTTP_PUBLIC_KEY_HEADER] = b64encode(public_key).decode()
        request.headers[FLEET_HTTP_SIGNATURE_HEADER] = b64encode(signature).decode()
