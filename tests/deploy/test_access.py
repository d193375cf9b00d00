"""SuperLink access control for client nodes, the executor and the control token."""

from __future__ import annotations

import asyncio
import base64
import shutil
import ssl
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from fastapi import FastAPI, HTTPException
from fastapi.routing import iter_route_contexts
from flwr.proto.fleet_pb2 import PushMessagesRequest
from flwr.proto.message_pb2 import Message, Metadata
from flwr.proto.node_pb2 import Node
from flwr.superlink.servicer.fleet import fleet_handlers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp

from fedkd._flower.control import connect_control
from fedkd._flower.superlink import restrict_nodes_to_replies
from fedkd.deploy import lifecycle
from fedkd.deploy.certificates import make_node_key, read_public_key, renew_certificates
from fedkd.deploy.init import init_deployment
from fedkd.deploy.settings import TOKEN_FILE
from fedkd.deploy.submit import run_remote
from fedkd.deploy.superlink import AccessControl
from fedkd.errors import DeployError
from fedkd.scenario.load import read_scenario
from tests.deploy.conftest import CLIENTS
from tests.errors import raises
from tests.system.deployment import free_ports
from tests.system.small import small, write_scenario

TOKEN, REMOTE, LOCAL = "secret", "203.0.113.7", "127.0.0.1"
BEARER = ("authorization", f"Bearer {TOKEN}")


def statuses(app: ASGIApp, peer: str, requests: list[tuple[str, str, list[tuple[str, str]]]]):
    """Send (method, path, headers) requests from ``peer`` and return their status codes."""

    async def send_all() -> list[int]:
        transport = httpx.ASGITransport(app, client=(peer, 50000))
        async with httpx.AsyncClient(transport=transport, base_url="https://server") as client:
            return [(await client.request(m, p, headers=h)).status_code for m, p, h in requests]

    return asyncio.run(send_all())


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A key directory with one valid and one truncated key. Its parent has an unregistered key."""
    folder = tmp_path_factory.mktemp("keys")
    (folder / "nodes").mkdir()
    (folder / "nodes" / "food.pub").write_bytes(make_node_key(folder / "food.key", "food"))
    (folder / "nodes" / "truncated.pub").write_bytes(b"ecdsa-sha2-nistp384 AAAA")
    (folder / "unknown.pub").write_bytes(make_node_key(folder / "unknown.key", "unknown"))
    return folder / "nodes"


def test_each_superlink_api_requires_its_own_credentials(nodes: Path) -> None:
    def key(file: Path) -> tuple[str, str]:
        return "flwr-public-key", base64.b64encode(read_public_key(file)).decode()

    client, unknown = key(nodes / "food.pub"), key(nodes.parent / "unknown.pub")
    forged = [("x-forwarded-for", LOCAL), ("forwarded", f"for={LOCAL}"), ("host", "localhost")]
    fleet, control, runtime = "/v1/fleet/pull", "/v1/control/list", "/v1/runtime/get"
    cases = [
        (REMOTE, fleet, [client], 200),
        (REMOTE, fleet, [], 403),
        (REMOTE, fleet, [unknown], 403),
        (REMOTE, fleet, [client, unknown], 403),
        (REMOTE, fleet, [("flwr-public-key", "?")], 403),
        (REMOTE, control, [BEARER], 200),
        (REMOTE, control, [client], 403),
        (REMOTE, control, forged, 403),
        (REMOTE, control, [("authorization", "Bearer ")], 403),
        (REMOTE, control, [("authorization", TOKEN)], 403),
        (REMOTE, control, [BEARER, ("authorization", "Bearer other")], 403),
        (REMOTE, runtime, forged, 403),
        (REMOTE, "/docs", [], 403),
        (REMOTE, "/", [], 403),
        (REMOTE, "/v1/fleet/../control/list", [client], 403),
        (LOCAL, runtime, [], 200),
        (LOCAL, control, [], 403),
        (LOCAL, "/openapi.json", [], 403),
        ("::1", runtime, [], 200),
    ]
    app = AccessControl(PlainTextResponse("passed"), TOKEN, nodes)
    for peer, path, headers, status in cases:
        assert statuses(app, peer, [("POST", path, headers)]) == [status], (peer, path, headers)


@pytest.fixture(scope="module")
def superlink() -> FastAPI:
    """Flower's SuperLink application without fedkd's access control."""
    from flwr.superlink.main import create_app

    return create_app()


def routes(app: FastAPI) -> set[tuple[str, str]]:
    """Return the HTTP method and path of every route."""
    contexts = iter_route_contexts(app.routes)
    return {(method, c.route.path) for c in contexts for method in c.route.methods}


def test_node_can_only_push_replies_under_its_node_id(monkeypatch: pytest.MonkeyPatch) -> None:
    def push(source: int, reply_to: str) -> str:
        metadata = Metadata(src_node_id=source, dst_node_id=9, reply_to_message_id=reply_to)
        messages = [Message(metadata=metadata)]
        request = PushMessagesRequest(node=Node(node_id=7), messages_list=messages)
        return fleet_handlers.push_messages(request=request, state=None)

    monkeypatch.setattr(fleet_handlers, "push_messages", lambda request, state: "accepted")
    restrict_nodes_to_replies()
    assert push(7, "a request") == "accepted"
    for source, reply_to in ((1, ""), (7, ""), (8, "a request")):
        with pytest.raises(HTTPException) as caught:
            push(source, reply_to)
        assert caught.value.status_code == 403


@pytest.mark.slow
def test_unauthenticated_remote_peer_gets_403_on_every_flower_route(
    superlink: FastAPI, nodes: Path
) -> None:
    requests = routes(superlink)
    assert {"/v1/control/start-run", "/v1/control/register-node"} <= {path for _, path in requests}
    app = AccessControl(superlink, TOKEN, nodes)
    assert set(statuses(app, REMOTE, [(*route, []) for route in requests])) == {403}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The directory of a server running on loopback, with no clients connected."""
    base = tmp_path_factory.mktemp("server")
    scenario = write_scenario(base / "small.toml", small(base / "runs"))
    init_deployment(base / "deployment", CLIENTS, "localhost", *free_ports(1), scenario)
    lifecycle.up(base / "deployment" / "server", lambda line: None)
    yield base / "deployment" / "server"
    lifecycle.down(base / "deployment" / "server", lambda line: None)


@pytest.mark.slow
def test_unauthenticated_local_user_is_denied_on_every_flower_route(
    superlink: FastAPI, server: Path
) -> None:
    tls_context = ssl.create_default_context(cafile=server / "ca.crt")
    headers = {"content-type": "application/protobuf", "accept": "application/protobuf"}
    address = f"https://{lifecycle.local_address(server)}"
    with httpx.Client(verify=tls_context, base_url=address, headers=headers) as client:
        responses = {
            path: client.request(method, path).status_code for method, path in routes(superlink)
        }
    assert set(responses.values()) <= {401, 403}, responses


@pytest.mark.slow
def test_deploy_up_synchronizes_registered_nodes_with_key_files(server: Path, nodes: Path) -> None:
    def keys() -> set[bytes]:
        with connect_control(address, server / "ca.crt", server / TOKEN_FILE) as control:
            return {node.key for node in control.nodes()}

    address = lifecycle.local_address(server)
    clients = {name: read_public_key(server / "nodes" / f"{name}.pub") for name in CLIENTS}
    unknown = read_public_key(nodes.parent / "unknown.pub")
    assert keys() == set(clients.values())
    with connect_control(address, server / "ca.crt", server / TOKEN_FILE) as control:
        control.register(unknown)
    key = (server / "nodes" / "food.pub").rename(server / "food.pub")
    assert keys() == {*clients.values(), unknown}
    lifecycle.up(server, print)
    assert keys() == set(clients.values()) - {clients["food"]}
    key.rename(server / "nodes" / "food.pub")
    lifecycle.up(server, print)
    assert keys() == set(clients.values()), "a restored key must be registered again"


@pytest.mark.slow
def test_certificate_renewal_preserves_registered_nodes(
    server: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def nodes() -> dict[bytes, int]:
        with connect_control(
            lifecycle.local_address(server), client_ca, server / TOKEN_FILE
        ) as control:
            return {node.key: node.node_id for node in control.nodes()}

    def renew() -> None:
        renew_certificates(authority)
        shutil.copyfile(authority / "server.crt", server / "server.crt")

    authority = server.parent / "authority"
    client_ca = server.parent / "clients" / "work" / "ca.crt"
    before = nodes()
    lifecycle.down(server, lambda line: None)
    with monkeypatch.context() as patch:
        patch.setattr("fedkd.deploy.certificates.SERVER_VALIDITY_DAYS", -1)
        renew()
    with raises(DeployError, code="certificate_expired"):
        lifecycle.up(server, lambda line: None)
    renew()
    lifecycle.up(server, lambda line: None)
    assert nodes() == before


@pytest.mark.slow
def test_run_remote_rejects_wrong_or_missing_token(server: Path, tmp_path: Path) -> None:
    scenario, address = read_scenario(server / "scenario.toml"), lifecycle.local_address(server)
    for text in ("another", None):
        if text is not None:
            (tmp_path / "token").write_text(text)
        with raises(DeployError, key="--token"):
            run_remote(scenario, address, server / "ca.crt", tmp_path / "token")
        (tmp_path / "token").unlink(missing_ok=True)
