"""Tests of the serialized messages between the clients and the server."""

from __future__ import annotations

from collections import defaultdict

import numpy as np
import pytest

from fedkd._utils.files import read_json, read_jsonl, read_rows
from fedkd.app.tasks.task_type import make_plan
from fedkd.data.types.storage import fingerprint
from fedkd.federation._flower.serde import decode_content
from fedkd.federation.privacy.ledger import comparable_fields
from fedkd.federation.protocol.messages import parse_release, parse_request
from tests.system.small import Recorder, run, small


@pytest.fixture(scope="module")
def traffic(tmp_path_factory):
    """A completed run and all its serialized messages."""
    recorder = Recorder()
    methods = [{"name": "knot", "weights": "bias"}, {"name": "cross-entropy"}]
    scenario = small(tmp_path_factory.mktemp("wire"), method=methods)
    return run(scenario, tap=recorder), recorder.messages


def test_client_server_messages_contain_only_expected_fields(traffic):
    folder, messages = traffic
    texts = (read_rows(folder.public / f"{name}.jsonl")["text"] for name in ("transfer", "test"))
    public = {fingerprint(text) for text in texts}
    names: dict[tuple[str, str], set[str]] = defaultdict(set)
    for direction, message_type, _, data in messages:
        content, fields = decode_content(data), names[direction, message_type]
        if direction == "down":
            assert set(content) == {"request"}
            fields |= set(parse_request(content)) - {"request_id", "attempt", "limit"}
        elif message_type in ("query.predict", "query.bias"):
            identifier = str(content.config_records["release.metadata"]["request_id"])
            release = parse_release(content, identifier)
            fields |= set(release.arrays)
            assert release.transfer_id in public
        else:
            ((record_name, record),) = content.items()
            assert record_name == ("description" if message_type == "query.describe" else "metrics")
            fields |= set(record)
    assert names == {
        ("down", "query.describe"): set(),
        ("up", "query.describe"): {"client", "num_samples", "label_id", "teacher"},
        ("down", "train.teacher"): set(),
        ("up", "train.teacher"): {"num_samples", "epochs"},
        ("down", "query.predict"): {"set", "start", "stop", "transfer_id"},
        ("up", "query.predict"): {"probs", "log_odds", "class_prior"},
        ("down", "query.bias"): {"transfer_id"},
        ("up", "query.bias"): {"bias"},
        ("down", "evaluate.teacher"): set(),
        ("up", "evaluate.teacher"): {"num_samples", "accuracy", "nll"},
    }


def test_messages_contain_no_private_texts_or_model_weights(traffic):
    folder, messages = traffic
    stream = b"\0".join(data for *_, data in messages)
    num_private = 0
    for index in range(4):
        for text in read_rows(folder.client(index) / "private.jsonl")["text"]:
            num_private += 1
            assert text.encode() not in stream
    assert num_private > 300
    from safetensors.numpy import load_file

    for file in folder.clients.rglob("*.safetensors"):
        for name, tensor in load_file(file).items():
            if tensor.size >= 8 and np.unique(tensor).size > 4:
                start = tensor.ravel()[:8].tobytes()
                assert start not in stream, f"weights {name} leaked"


def test_reported_byte_counts_match_traffic(traffic):
    folder, messages = traffic
    result = read_json(folder.result)
    nodes = sorted({client for _, _, client, _ in messages})
    counted = {node: defaultdict(int) for node in nodes}
    for direction, _, node, data in messages:
        counted[node][direction] += len(data)
    order = list(result["clients"])
    for index, node in enumerate(nodes):
        assert result["bytes"][order[index]] == dict(counted[node])


def test_client_and_server_ledgers_match(traffic):
    folder, _ = traffic
    server = list(map(comparable_fields, folder.records("ledger")))
    files = [folder.client(i) / "ledger.jsonl" for i in range(4)]
    client_entries = [comparable_fields(entry) for file in files for entry in read_jsonl(file)]
    key = lambda entry: (entry["client"], entry["request"])  # noqa: E731
    assert sorted(server, key=key) == sorted(client_entries, key=key)
    assert {entry["kind"] for entry in client_entries} == {
        "describe",
        "train",
        "probabilities",
        "bias",
        "evaluate",
    }


def test_plan_estimates_upload_size(traffic, tmp_path):
    _, messages = traffic
    methods = [{"name": "knot", "weights": "bias"}]
    plan = make_plan(small(tmp_path, method=methods))
    for node, planned in zip(
        sorted({node for _, _, node, _ in messages}), plan.clients, strict=True
    ):
        sent = sum(
            len(data)
            for direction, kind, client, data in messages
            if direction == "up" and client == node and kind in ("query.predict", "query.bias")
        )
        assert abs(sent - planned.sent_bytes) <= 0.02 * sent
