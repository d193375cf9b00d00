"""Tests for client discovery and validation of reported metrics."""

import pytest

from fedkd._utils.files import write_json
from fedkd.errors import QuorumError, ReleaseError
from fedkd.federation.protocol.messages import description_content
from fedkd.federation.releases.replies import check_scores
from fedkd.federation.run_directory import RunDirectory
from server.protocol import cap_sample_counts, discover_clients
from tests.errors import events, raises
from tests.server.clients import CLIENTS, dispatcher, failures

DESCRIPTION = {"client": "x", "num_samples": 3, "label_id": "l", "teacher": "bow"}


def test_discovery_maps_client_names_to_nodes(tmp_path):
    server = dispatcher(
        tmp_path,
        lambda client, fields: description_content({**DESCRIPTION, "client": f"{client}-city"}),
    )
    nodes = list(server.nodes.values())
    names = [f"{client}-city" for client in "cab"]
    assert discover_clients(server, names, 3, "l") == {"a-city": 3, "b-city": 3, "c-city": 3}
    assert [server.nodes[f"{client}-city"] for client in "abc"] == nodes


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"client": "d"}, "client"),
        ({"client": "b"}, "client"),
        ({"num_samples": -1}, "num_samples"),
        ({"num_samples": "3"}, "num_samples"),
        ({"num_samples": 10**15}, "num_samples"),
        ({"label_id": "other"}, "label_id"),
    ],
)
def test_client_with_invalid_metadata_is_excluded(change, key, tmp_path):
    def reply(client, fields):
        return description_content(
            {**DESCRIPTION, "client": client} | (change if client == "c" else {})
        )

    server = dispatcher(tmp_path, reply, retries=0)
    assert discover_clients(server, CLIENTS, 2, "l") == {"a": 3, "b": 3}
    assert failures(server) == [key]
    with raises(QuorumError, key="clients.quorum", value=2):
        discover_clients(dispatcher(tmp_path, reply, retries=0), CLIENTS, 3, "l")


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"accuracy": 7.0}, "accuracy"),
        ({"nll": -1.0}, "nll"),
        ({"num_samples": 1e300}, "num_samples"),
        ({"size": 3}, "metrics"),
        ({"accuracy": None}, "metrics"),
    ],
)
def test_local_metrics_with_invalid_names_or_values_are_rejected(change, key):
    metrics = {"num_samples": 3, "accuracy": 1.0, "nll": 10.0}
    for valid in ({"num_samples": 0}, metrics):
        check_scores(valid)
    invalid = {name: value for name, value in (metrics | change).items() if value is not None}
    with raises(ReleaseError, key=key):
        check_scores(invalid)


def test_reported_sample_count_is_capped_by_deployment_config(tmp_path):
    folder, claims = RunDirectory(tmp_path), {"a": 10**12, "b": 400, "c": 900}
    assert cap_sample_counts(folder, claims) == claims, "simulations have no cap"
    write_json(
        folder.deployment,
        {"clients": {"a": {"num_samples": 500}, "b": {"num_samples": 500}, "c": {}}},
    )
    assert cap_sample_counts(folder, claims) == {"a": 500, "b": 400, "c": 900}
    assert [event["client"] for event in events(folder, code="sample_count_capped")] == ["a"]
