"""The SuperLink's control interface: nodes, runs and their logs, for whoever has the token."""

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

from fedkd.errors import DeployError, expected


@dataclass(frozen=True)
class Node:
    """A client's node as the SuperLink knows it; ``key`` is its public key as PEM."""

    node_id: int
    status: str
    key: bytes


@dataclass(frozen=True)
class SuperLinkControl:
    """The control interface of one SuperLink."""

    http: ControlHttpClient

    def nodes(self) -> list[Node]:
        """Return every node that is registered."""
        reply = self.http.ListNodes(messages.ListNodesRequest())
        nodes = [Node(node.node_id, node.status, node.public_key) for node in reply.nodes_info]
        return [node for node in nodes if node.status != "unregistered"]

    def register(self, key: bytes) -> int:
        """Let in the node with this public key (PEM); return the node's number."""
        return self.http.RegisterNode(messages.RegisterNodeRequest(public_key=key)).node_id

    def unregister(self, node: int) -> None:
        """Refuse this node from now on."""
        self.http.UnregisterNode(messages.UnregisterNodeRequest(node_id=node))

    def submit(self, app: bytes, config: Mapping[str, str | int]) -> int:
        """Send an app bundle with its run configuration; return the run's number."""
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
        """Yield what a run prints, in pieces of whole lines, until it ends."""
        for piece in self.http.StreamLogs(messages.StreamLogsRequest(run_id=run)):
            yield piece.log_output


class _Bearer:
    """Puts the token into every request."""

    def __init__(self, token: str) -> None:
        self.header = f"Bearer {token}"

    def intercept(self, context: ProtobufRequestContext, call_next: ProtobufCall) -> httpx.Response:
        context.request.headers["authorization"] = self.header
        return call_next(context)


@contextmanager
def connect_control(address: str, ca: Path, token: Path) -> Iterator[SuperLinkControl]:
    """Give the control interface at ``HOST:PORT``.

    Args:
        address: of the SuperLink.
        ca: certificate of the authority that signed the server's.
        token: file with the deployment's token.

    Raises:
        DeployError: the token is missing or of another deployment, or a request fails.
    """
    try:
        secret = token.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise _wrong_token(token, "be a file that can be read") from error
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
            raise _wrong_token(token, f"be the token of {address}") from error
        raise DeployError(f"{address} refused: {reason or error}") from error
    except httpx.HTTPError as error:
        raise DeployError(
            expected("server", address, f"answer ({error})", "fedkd deploy status at the server")
        ) from error


def _wrong_token(token: Path, relation: str) -> DeployError:
    remedy = "the control.token in the server's folder; its operator may hand out copies"
    return DeployError(expected("--token", str(token), relation, remedy))
