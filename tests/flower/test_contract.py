"""Assumptions that the adapter makes about Flower's internals."""

from __future__ import annotations

import multiprocessing
import pkgutil
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import httpx
import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, RecordDict
from flwr.proto.fleet_pb2 import PushMessagesRequest
from flwr.serverapp import Grid

from fedkd import _flower
from fedkd._flower.chunking import MAX_INLINE_BYTES, OutgoingMessage
from fedkd._flower.control import SuperLinkControl, connect_control
from fedkd._flower.executor import RunQueue, execute_run
from fedkd._flower.node import connect_client
from fedkd._flower.runtime import set_identity, set_message_id
from fedkd._flower.serde import content_bytes, decode_content, encode_content
from fedkd._flower.shamir import combine_shares, create_shares
from fedkd._flower.superlink import FLEET_PREFIX, RUNTIME_PREFIX
from fedkd.deploy import lifecycle
from fedkd.deploy.init import init_deployment
from fedkd.deploy.settings import TOKEN_FILE
from fedkd.deploy.submit import build_app_bundle
from tests.deploy.conftest import CLIENTS
from tests.system.deployment import free_ports
from tests.system.small import small, write_scenario

SIZES = (5, MAX_INLINE_BYTES // 4)  # one inline message and one chunked message
TIMEOUT = 120


def random_content(size: int) -> RecordDict:
    values = np.random.default_rng(0).random(size)
    return RecordDict({"arrays": ArrayRecord({"values": Array(values)})})


@pytest.mark.parametrize("name", [module.name for module in pkgutil.iter_modules(_flower.__path__)])
def test_imported_flower_internals_exist(name: str) -> None:
    import_module(f"{_flower.__name__}.{name}")


def test_flower_serialization_round_trip() -> None:
    content = random_content(5)
    data = encode_content(content)
    assert len(data) == content_bytes(content)
    assert decode_content(data)["arrays"]["values"].data == content["arrays"]["values"].data


def test_node_run_and_message_ids_are_set_in_flower_metadata() -> None:
    set_identity(1, run_id=42)
    request = Message(RecordDict(), 7, "query")
    set_message_id(request, "first")
    assert (request.metadata.src_node_id, request.metadata.run_id) == (1, 42)
    assert Message(RecordDict(), reply_to=request).metadata.reply_to_message_id == "first"


def test_threshold_many_shares_recover_the_secret() -> None:
    secret = bytes(range(32))
    assert combine_shares(create_shares(secret, 2, 3)[1:]) == secret


def test_flower_superlink_routes_used_for_long_polling_exist() -> None:
    from fastapi.routing import iter_route_contexts
    from flwr.superlink.main import create_app

    paths = {context.route.path for context in iter_route_contexts(create_app().routes)}
    for prefix in (FLEET_PREFIX, RUNTIME_PREFIX):
        assert {f"{prefix}pull-messages", f"{prefix}push-messages"} <= paths


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Start a SuperLink without its executor, so that the tests can acquire runs."""
    base = tmp_path_factory.mktemp("superlink")
    scenario = write_scenario(base / "small.toml", small(base / "runs"))
    init_deployment(base / "deployment", CLIENTS, "localhost", *free_ports(1), scenario)
    folder = base / "deployment" / "server"
    script = folder / "superlink.sh"
    script.write_text(script.read_text().replace("fedkd deploy serve", "true"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lifecycle, "check_script", lambda folder: None)
        lifecycle.up(folder, lambda line: None)
    yield folder
    lifecycle.down(folder, lambda line: None)


@pytest.fixture
def control(server: Path) -> Iterator[SuperLinkControl]:
    with connect_control(
        lifecycle.local_address(server), server / "ca.crt", server / TOKEN_FILE
    ) as api:
        yield api


def expect_echoes(grid: Grid, context: Context) -> None:
    (node_id,) = grid.get_node_ids()
    assert context.run_config == {"seed": 3}
    for size in SIZES:
        request = Message(random_content(size), node_id, "query")
        (reply,) = grid.send_and_receive([request], timeout=TIMEOUT)
        assert encode_content(reply.content) == encode_content(random_content(size))


@pytest.mark.slow
def test_run_exchanges_messages_and_rejects_forged_requests(
    server: Path, control: SuperLinkControl
) -> None:
    address, ca = lifecycle.local_address(server), server / "ca.crt"
    queue = RunQueue(address, ca.read_bytes(), (server / "executor.secret").read_bytes())
    with connect_client(address, ca, next(server.parent.rglob("node.key"))) as connection:
        run_id = control.submit(build_app_bundle(), {"seed": 3})
        # A separate process, because the executor redirects its standard output.
        executor = multiprocessing.get_context("spawn").Process(
            target=execute_run,
            args=(address, ca.read_bytes(), queue.acquire(), expect_echoes, content_bytes),
            daemon=True,
        )
        executor.start()
        set_identity(1, run_id)
        for _ in SIZES:
            while (received := connection.receive()) is None:
                assert executor.is_alive()
            request, config = received
            assert config == {"seed": 3}
            forged = OutgoingMessage.from_message(
                Message(random_content(1), connection.node.node_id, "query")
            )
            push = PushMessagesRequest(
                node=connection.node,
                messages_list=[forged.header],
                message_object_trees=[forged.tree],
            )
            with pytest.raises(httpx.HTTPStatusError) as refusal:
                connection._client.PushMessages(push)
            assert refusal.value.response.status_code == 403
            connection.send(Message(request.content, reply_to=request), 0.0)
        executor.join(TIMEOUT)
    assert control.status(run_id) == "finished:completed"


@pytest.mark.slow
def test_revoked_key_can_register_again(control: SuperLinkControl) -> None:
    node = control.nodes()[0]
    control.unregister(node.node_id)
    assert node.key not in {other.key for other in control.nodes()}
    control.register(node.key)
    assert node.key in {other.key for other in control.nodes()}
