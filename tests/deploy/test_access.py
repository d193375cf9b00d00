"""Who may ask the server for what: clients' nodes, its own executor, and whoever has the token."""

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
from tests.system.deployment import free_ports
from tests.system.small import small, write_scenario

TOKEN, OUTSIDE, HERE = "secret", "203.0.113.7", "127.0.0.1"
BEARER = ("authorization", f"Bearer {TOKEN}")


def statuses(app: ASGIApp, peer: str, asked: list[tuple[str, str, list[tuple[str, str]]]]):
    """Return how requests of (method, path, headers) from ``peer`` are answered."""

    async def ask() -> list[int]:
        transport = httpx.ASGITransport(app, client=(peer, 50000))
        async with httpx.AsyncClient(transport=transport, base_url="https://server") as client:
            return [(await client.request(m, p, headers=h)).status_code for m, p, h in asked]

    return asyncio.run(ask())


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with one client's public key, and a stranger's beside it."""
    folder = tmp_path_factory.mktemp("keys")
    (folder / "nodes").mkdir()
    (folder / "nodes" / "food.pub").write_bytes(make_node_key(folder / "food.key", "food"))
    (folder / "nodes" / "torn.pub").write_bytes(b"ecdsa-sha2-nistp384 AAAA")
    (folder / "stranger.pub").write_bytes(make_node_key(folder / "stranger.key", "stranger"))
    return folder / "nodes"


def test_each_may_ask_for_what_it_needs(nodes: Path) -> None:
    def key(file: Path) -> tuple[str, str]:
        return "flwr-public-key", base64.b64encode(read_public_key(file)).decode()

    client, stranger = key(nodes / "food.pub"), key(nodes.parent / "stranger.pub")
    forged = [("x-forwarded-for", HERE), ("forwarded", f"for={HERE}"), ("host", "localhost")]
    fleet, control, runtime = "/v1/fleet/pull", "/v1/control/list", "/v1/runtime/get"
    cases = [
        (OUTSIDE, fleet, [client], 200),
        (OUTSIDE, fleet, [], 403),
        (OUTSIDE, fleet, [stranger], 403),
        (OUTSIDE, fleet, [client, stranger], 403),
        (OUTSIDE, fleet, [("flwr-public-key", "?")], 403),
        (OUTSIDE, control, [BEARER], 200),
        (OUTSIDE, control, [client], 403),
        (OUTSIDE, control, forged, 403),
        (OUTSIDE, control, [("authorization", "Bearer ")], 403),
        (OUTSIDE, control, [("authorization", TOKEN)], 403),
        (OUTSIDE, control, [BEARER, ("authorization", "Bearer other")], 403),
        (OUTSIDE, runtime, forged, 403),
        (OUTSIDE, "/docs", [], 403),
        (OUTSIDE, "/", [], 403),
        (OUTSIDE, "/v1/fleet/../control/list", [client], 403),
        (HERE, runtime, [], 200),
        (HERE, control, [], 403),
        (HERE, "/openapi.json", [], 403),
        ("::1", runtime, [], 200),
    ]
    app = AccessControl(PlainTextResponse("passed"), TOKEN, nodes)
    for peer, path, headers, status in cases:
        assert statuses(app, peer, [("POST", path, headers)]) == [status], (peer, path, headers)


@pytest.fixture(scope="module")
def superlink() -> FastAPI:
    """Flower's own application, without our control of who asks it."""
    from flwr.superlink.main import create_app

    return create_app()


def routes(app: FastAPI) -> set[tuple[str, str]]:
    """Return method and path of all that an application answers to."""
    contexts = iter_route_contexts(app.routes)
    return {(method, c.route.path) for c in contexts for method in c.route.methods}


def test_a_node_asks_no_other_in_the_servers_name(monkeypatch: pytest.MonkeyPatch) -> None:
    def push(source: int, reply_to: str) -> str:
        metadata = Metadata(src_node_id=source, dst_node_id=9, reply_to_message_id=reply_to)
        messages = [Message(metadata=metadata)]
        request = PushMessagesRequest(node=Node(node_id=7), messages_list=messages)
        return fleet_handlers.push_messages(request=request, state=None)

    monkeypatch.setattr(fleet_handlers, "push_messages", lambda request, state: "taken")
    restrict_nodes_to_replies()
    assert push(7, "a request") == "taken"
    for source, reply_to in ((1, ""), (7, ""), (8, "a request")):
        with pytest.raises(HTTPException, match="replies of its own"):
            push(source, reply_to)


@pytest.mark.slow
def test_outsider_gets_403_on_every_route_that_flower_has(superlink: FastAPI, nodes: Path) -> None:
    asked = routes(superlink)
    assert {"/v1/control/start-run", "/v1/control/register-node"} <= {path for _, path in asked}
    app = AccessControl(superlink, TOKEN, nodes)
    assert set(statuses(app, OUTSIDE, [(*route, []) for route in asked])) == {403}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The folder of a server that runs on loopback, without any client."""
    base = tmp_path_factory.mktemp("server")
    scenario = write_scenario(base / "small.toml", small(base / "runs"))
    init_deployment(base / "made", CLIENTS, "localhost", *free_ports(1), scenario)
    lifecycle.up(base / "made" / "server", lambda line: None)
    yield base / "made" / "server"
    lifecycle.down(base / "made" / "server", lambda line: None)


@pytest.mark.slow
def test_other_accounts_on_the_servers_machine_get_nothing(
    superlink: FastAPI, server: Path
) -> None:
    trust = ssl.create_default_context(cafile=server / "ca.crt")
    headers = {"content-type": "application/protobuf", "accept": "application/protobuf"}
    address = f"https://{lifecycle.local_address(server)}"
    with httpx.Client(verify=trust, base_url=address, headers=headers) as client:
        answers = {path: client.request(way, path).status_code for way, path in routes(superlink)}
    assert set(answers.values()) <= {401, 403}, answers


@pytest.mark.slow
def test_nodes_are_those_with_a_key_in_the_folder_after_up(server: Path, nodes: Path) -> None:
    def keys() -> set[bytes]:
        with connect_control(address, server / "ca.crt", server / TOKEN_FILE) as control:
            return {node.key for node in control.nodes()}

    address, notes = lifecycle.local_address(server), []
    clients = {name: read_public_key(server / "nodes" / f"{name}.pub") for name in CLIENTS}
    stranger = read_public_key(nodes.parent / "stranger.pub")
    assert keys() == set(clients.values())
    with connect_control(address, server / "ca.crt", server / TOKEN_FILE) as control:
        control.register(stranger)
    key = (server / "nodes" / "food.pub").rename(server / "food.pub")
    assert keys() == {*clients.values(), stranger}
    lifecycle.up(server, notes.append)
    assert keys() == set(clients.values()) - {clients["food"]}
    assert sum("its key is not in nodes/" in note for note in notes) == 2
    key.rename(server / "nodes" / "food.pub")
    lifecycle.up(server, notes.append)
    assert keys() == set(clients.values()), "a key that comes back is let in again"


@pytest.mark.slow
def test_server_with_a_renewed_certificate_keeps_its_clients(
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
    with monkeypatch.context() as long_ago:
        long_ago.setattr("fedkd.deploy.certificates.SERVER_VALIDITY_DAYS", -1)
        renew()
    with pytest.raises(DeployError, match="Try `fedkd deploy renew`"):
        lifecycle.up(server, lambda line: None)
    renew()
    lifecycle.up(server, lambda line: None)
    assert nodes() == before


@pytest.mark.slow
def test_token_of_another_deployment_starts_nothing(server: Path, tmp_path: Path) -> None:
    scenario, address = read_scenario(server / "scenario.toml"), lifecycle.local_address(server)
    for text in ("another", None):
        if text is not None:
            (tmp_path / "token").write_text(text)
        with pytest.raises(DeployError, match=r"--token.*Try the control.token in the server's"):
            run_remote(scenario, address, server / "ca.crt", tmp_path / "token")
        (tmp_path / "token").unlink(missing_ok=True)
