"""Connect a client to the server over Flower's wire protocol.

This replaces Flower's SuperNode, which would execute arbitrary code from a run's app bundle.
"""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import TypeVar

import httpx
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from flwr.app import Message, UserConfig
from flwr.common.serde import message_from_proto, run_from_proto
from flwr.proto.fleet_pb2 import DeactivateNodeRequest, PullMessagesRequest, PushMessagesRequest
from flwr.proto.node_pb2 import Node
from flwr.proto.run_pb2 import GetRunRequest
from flwr.supercore.inflatable.inflatable_protobuf_utils import (
    make_pull_object_fn_protobuf,
    make_push_object_fn_protobuf,
)
from flwr.supercore.protobuf.client import ProtobufCall, ProtobufRequestContext
from flwr.supernode.fleet_http_client import FleetHttpClient
from flwr.supernode.node_auth_http_interceptor import NodeAuthHttpInterceptor

from fedkd.errors import DeployError
from fedkd.federation._flower.chunking import IncomingMessage, OutgoingMessage, check_size

T = TypeVar("T")
CLIENT_POLL_SECONDS = 20.0
MIN_BACKOFF = 0.05
MAX_BACKOFF = 1.0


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


class ClientConnection:
    """A client's authenticated connection to the SuperLink.

    Args:
        server: Address as ``HOST:PORT``.
        ca: The only CA certificate to trust.
        key: Returns the client's private key, which may be rotated at any time.
        headers: Headers of every request.
        max_bytes: Size limit of each response and each reassembled message.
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
        url = f"https://{server}"
        tls = ssl.create_default_context(cafile=ca)
        self._client = FleetHttpClient(url, verify=tls, interceptors=[LongPollInterceptor()])
        self._client.close()
        # Flower's HTTP client would follow redirects and read responses of any size.
        self.http = self._client._client = httpx.Client(
            base_url=url,
            verify=tls,
            headers=dict(headers),
            timeout=CLIENT_POLL_SECONDS + 10,
            event_hooks={"request": [self._sign], "response": [self._check_response]},
        )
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
        pull = make_pull_object_fn_protobuf(self._client.PullObject, self.node, run)
        try:
            while (message := incoming.read(pull)) is None:
                backoff(start)
        except DeployError as error:
            return message_from_proto(header), error
        return message, None

    def send(self, reply: Message) -> None:
        """Send a reply, retrying for as long as the network is down."""
        outgoing = OutgoingMessage.from_message(reply)
        request = PushMessagesRequest(
            node=self.node, messages_list=[outgoing.header], message_object_trees=[outgoing.tree]
        )
        response = _retry(self._client.PushMessages, request)
        session = (self.node, reply.metadata.run_id, response.session_id)
        push = make_push_object_fn_protobuf(partial(_retry, self._client.PushObject), *session)
        outgoing.send_chunks(push, response.objects_to_push)

    def close(self) -> None:
        """Tell the server that this client is going offline."""
        self.http.timeout = httpx.Timeout(MAX_BACKOFF)
        with suppress(httpx.HTTPError, DeployError):
            self._client.DeactivateNode(DeactivateNodeRequest(node_id=self.node.node_id))

    def _run_config(self, run: int) -> UserConfig:
        reply = self._client.GetRun(GetRunRequest(node=self.node, run_id=run))
        return dict(run_from_proto(reply.run).override_config)

    def _sign(self, request: httpx.Request) -> None:
        key = self._key()
        context = ProtobufRequestContext(rpc_method="", message=self.node, request=request)
        signer = NodeAuthHttpInterceptor(key, key.public_key())
        signer.intercept(context, lambda _: httpx.Response(200))

    def _check_response(self, response: httpx.Response) -> None:
        """Refuse a response, before reading it, unless its size is known and within the limit."""
        is_encoded = {"content-encoding", "transfer-encoding"} & response.headers.keys()
        size = "inf" if is_encoded else response.headers.get("content-length", "inf")
        check_size(float(size), self.max_bytes)


def _retry(call: Callable[..., T], request: object) -> T:
    while True:
        with suppress(httpx.TransportError):
            return call(request)
        time.sleep(MAX_BACKOFF)
