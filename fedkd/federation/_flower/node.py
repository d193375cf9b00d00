"""Connect a client to the server over Flower's wire protocol.

This replaces Flower's SuperNode, which would execute arbitrary code from a run's app bundle.
"""

import logging
import ssl
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from pathlib import Path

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

CLIENT_POLL_SECONDS = 20.0
MIN_BACKOFF = 0.05
MAX_BACKOFF = 1.0
MAX_FAILURES = 30  # of one request, while heartbeats get through
# Flower accepts signatures that are -5 to 300 seconds old. Backdating them makes that same window
# cover clocks that are two minutes fast or slow, and leaves time for a slow upload.
BACKDATE = timedelta(seconds=135)
# Flower uploads two chunks at a time, and discards a reply after three minutes without one.
MAX_UPLOAD_SECONDS = 90.0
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
        body: Its body in Base64, since a firewall can object to the content as well as the size.
        code: ``BODY_LIMIT`` or ``UPLOAD_FAILED``.
    """

    path: str
    body: str
    code: str


class UploadError(Exception):
    """Part of a reply has not reached the server. ``upload`` describes that part."""

    def __init__(self, path: str, body: bytes, code: str = UPLOAD_FAILED) -> None:
        super().__init__(f"An upload of {len(body)} bytes did not reach the server.")
        self.upload = BlockedUpload(path, b64encode(body).decode(), code)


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

    def send(self, reply: Message) -> None:
        """Send a reply, retrying for as long as the network is down.

        Raises:
            UploadError: If it does not reach the server, although heartbeats do.
            httpx.HTTPStatusError: If the server itself declines it, as when the run stops midway.
        """
        outgoing = OutgoingMessage.from_message(reply)
        request = PushMessagesRequest(
            node=self.node, messages_list=[outgoing.header], message_object_trees=[outgoing.tree]
        )
        sizes = (len(chunk.deflate()) + _CHUNK_OVERHEAD_BYTES for chunk in outgoing.chunks.values())
        chunk_bytes = max(sizes, default=0)
        # Once the server has a reply's header, it takes no refusal in the reply's place.
        # So find out beforehand whether the largest chunk can follow.
        if chunk_bytes > self._checked_chunk_bytes:
            zeros = bytes(chunk_bytes)
            with self._uploading(_PUSH_OBJECT, zeros):
                self._retry(self._probe, _PUSH_OBJECT, zeros)
            self._checked_chunk_bytes = chunk_bytes
        with self._uploading(_PUSH_MESSAGES, request.SerializeToString()):
            response = self._retry(self._client.PushMessages, request)
        push = partial(self._push_chunk, reply.metadata.run_id, response.session_id)
        outgoing.send_chunks(push, response.objects_to_push)

    def can_send(self, upload: BlockedUpload) -> bool:
        """Return whether the very bytes that were blocked now reach the server in time.

        The coordinator can thus read a reply that its job never used, but the ledger already counts
        that reply as released.
        """
        start = time.monotonic()
        try:
            self._probe(upload.path, b64decode(upload.body))
        except DeployError, httpx.TransportError:
            return False
        return time.monotonic() - start < MAX_UPLOAD_SECONDS

    def close(self) -> None:
        """Tell the server that this client is going offline."""
        self.http.timeout = httpx.Timeout(MAX_BACKOFF)
        with suppress(httpx.HTTPError, DeployError):
            self._client.DeactivateNode(DeactivateNodeRequest(node_id=self.node.node_id))

    def _run_config(self, run: int) -> UserConfig:
        reply = self._retry(self._client.GetRun, GetRunRequest(node=self.node, run_id=run))
        return dict(run_from_proto(reply.run).override_config)

    @contextmanager
    def _uploading(self, path: str, body: bytes) -> Iterator[None]:
        """Turn any failure into :class:`UploadError`, unless it is the server's own refusal."""
        try:
            yield
        except (DeployError, httpx.HTTPError) as error:
            self._checked_chunk_bytes = 0
            is_too_large = isinstance(error, DeployError) and error.code == BODY_LIMIT
            failure = UploadError(path, body, BODY_LIMIT if is_too_large else UPLOAD_FAILED)
            if isinstance(error, httpx.HTTPStatusError) and self.can_send(failure.upload):
                raise
            raise failure from error

    def _probe(self, path: str, body: bytes) -> None:
        """Upload a body for the server to discard, and raise the error if it does not arrive."""
        headers = {"content-type": PROTOBUF_MEDIA_TYPE, PROBE_HEADER: "1"}
        status = self.http.post(path, content=body, headers=headers).status_code
        if status != httpx.codes.NO_CONTENT:
            raise httpx.ProxyError(f"an upload was refused with HTTP {status}")

    def _push_chunk(self, run: int, session: str, name: str, content: bytes) -> None:
        request = PushObjectRequest(
            node=self.node, run_id=run, session_id=session, object_id=name, object_content=content
        )
        body = request.SerializeToString()
        with self._uploading(_PUSH_OBJECT, body):
            response = self._retry(self._client.PushObject, request)
        if not response.stored:  # Flower's push session has expired.
            raise UploadError(_PUSH_OBJECT, body)

    def _retry[T](self, call: Callable[..., T], *arguments: object) -> T:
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
