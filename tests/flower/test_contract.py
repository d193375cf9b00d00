"""Assumptions that the adapter makes about Flower's internals."""

import pkgutil
from importlib import import_module

import httpx
import pytest
from flwr.app import Message, RecordDict
from flwr.supercore.control import ControlHttpClient
from flwr.supercore.runtime import RuntimeHttpClient
from flwr.supernode.fleet_http_client import FleetHttpClient

from fedkd.federation import _flower
from fedkd.federation._flower.http_clients import flower_client
from fedkd.federation._flower.process_state import set_identity, set_message_id
from fedkd.federation._flower.serde import content_bytes, decode_content, encode_content
from fedkd.federation._flower.superlink import FLEET_PREFIX, RUNTIME_PREFIX
from tests.flower.contents import random_content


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


def test_flower_superlink_routes_used_for_long_polling_exist() -> None:
    from fastapi.routing import iter_route_contexts
    from flwr.superlink.main import create_app

    paths = {context.route.path for context in iter_route_contexts(create_app().routes)}
    for prefix in (FLEET_PREFIX, RUNTIME_PREFIX):
        assert {f"{prefix}pull-messages", f"{prefix}push-messages"} <= paths


@pytest.mark.parametrize("kind", [ControlHttpClient, FleetHttpClient, RuntimeHttpClient])
def test_flower_clients_have_all_that_their_constructor_would_set(kind) -> None:
    with kind("https://server") as theirs, httpx.Client(base_url="https://server") as http:
        assert vars(flower_client(kind, http)) == vars(theirs) | {"_client": http}
