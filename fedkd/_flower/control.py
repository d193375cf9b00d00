"""Token-authenticated access to the SuperLink's Control API: nodes, runs and logs."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
from flwr.common.serde import user_config_to_proto
from flwr.proto import control_pb2 as messages
from flwr.proto.fab_pb2 import Fab
from flwr.supercore.control import ControlHttpClient
from flwr.supercore.error import FlowerError
from flwr.supercore.interceptors import RuntimeVersionHttpInterceptor
from flwr.supercore.protobuf.client import (
    ProtobufCall,
    ProtobufClientInterceptor,
    ProtobufRequestContext,
)

from fedkd.errors import DeployError


@dataclass(frozen=True)
class Node:
    """A client node registered with the SuperLink; ``key`` is its PEM-encoded public key."""

    node_id: int
    status: str
    key: bytes


@dataclass(frozen=True)
class SuperLinkControl:
    """A connection to the SuperLink's Control API."""

    http: ControlHttpClient

    def nodes(self) -> list[Node]:
        """Return the registered nodes."""
        reply = self.http.ListNodes(messages.ListNodesRequest())
        nodes = [Node(node.node_id, node.status, node.public_key) for node in reply.nodes_info]
        return [node for node in nodes if node.status != "unregistered"]

    def register(self, key: bytes) -> int:
        """Register a node by its PEM-encoded public key and return its node ID."""
        return self.http.RegisterNode(messages.RegisterNodeRequest(public_key=key)).node_id

    def unregister(self, node: int) -> None:
        """Revoke a node's registration."""
        self.http.UnregisterNode(messages.UnregisterNodeRequest(node_id=node))

    def submit(self, app: bytes, config: Mapping[str, str | int]) -> int:
        """Submit an app bundle with a run configuration and return the run ID."""
        fab = Fab(hash_str=hashlib.sha256(app).hexdigest(), content=app)
        values = user_config_to_proto(dict(config))
        reply = self.http.StartRun(messages.StartRunRequest(fab=fab, override_config=values))
        return reply.run_id

    def status(self, run: int) -> str:
        """Return the status of a run, such as ``running`` or ``finished:completed``."""
        reply = self.http.ListRuns(messages.ListRunsRequest(run_id=run))
        status = reply.run_dict[run].status
        return ":".join(filter(None, (status.status, status.sub_status)))

    def failure_details(self, run: int) -> str:
        """Return the error that the executor reported for a run, or an empty string."""
        reply = self.http.ListRuns(messages.ListRunsRequest(run_id=run))
        return str(reply.run_dict[run].status.details)

    def stop(self, run: int) -> None:
        """Stop a run."""
        self.http.StopRun(messages.StopRunRequest(run_id=run))

    def stream_logs(self, run: int) -> Iterator[str]:
        """Yield a run's output in chunks of complete lines until the run ends."""
        for chunk in self.http.StreamLogs(messages.StreamLogsRequest(run_id=run)):
            yield chunk.log_output


class _Bearer:
    """Add the bearer token to every request."""

    def __init__(self, token: str) -> None:
        self.header = f"Bearer {token}"

    def intercept(self, context: ProtobufRequestContext, call_next: ProtobufCall) -> httpx.Response:
        context.request.headers["authorization"] = self.header
        return call_next(context)


@contextmanager
def connect_control(address: str, ca: Path, token: Path) -> Iterator[SuperLinkControl]:
    """Connect to the Control API at ``HOST:PORT``, given the CA certificate and token files.

    Raises:
        DeployError: If the token is unreadable or rejected, or if a request fails.
    """
    try:
        secret = token.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise _token_error(token, "Cannot read the token file $value.") from error
    interceptors: list[ProtobufClientInterceptor] = [
        RuntimeVersionHttpInterceptor("fedkd"),
        _Bearer(secret),
    ]
    try:
        with ControlHttpClient.from_server_address(
            address, insecure=False, root_certificates=ca.read_bytes(), interceptors=interceptors
        ) as client:
            yield SuperLinkControl(client)
    except httpx.HTTPStatusError as error:
        reason = FlowerError.from_json(error.response.text)
        if error.response.status_code == httpx.codes.FORBIDDEN and reason is None:
            raise _token_error(token, f"{address} rejected the token in $value.") from error
        message = f"The server {address} rejected the request: {reason or error}"
        raise DeployError(message, code="request_rejected") from error
    except httpx.HTTPError as error:
        raise unreachable_error(address, error) from error


def unreachable_error(address: str, cause: Exception) -> DeployError:
    """Build the error for a server that does not respond."""
    message = f"Cannot reach the server $value ({cause})."
    hint = "Run `fedkd deploy status` on the server and check that its port is open."
    return DeployError(message, key="server", value=address, code="unreachable", hint=hint)


def _token_error(token: Path, message: str) -> DeployError:
    hint = "Ask the server's operator for a copy of control.token and pass it with --token."
    return DeployError(message, key="--token", value=str(token), hint=hint)
