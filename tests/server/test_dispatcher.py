"""Tests for request retries, refusals, quorums and logging in the dispatcher."""

import numpy as np
import pytest
from flwr.app import RecordDict

from fedkd.errors import PolicyError, QuorumError, ReleaseError
from fedkd.federation._flower.executor import _is_training
from fedkd.federation.protocol.compression import compress_reply
from fedkd.federation.protocol.messages import (
    Failure,
    metrics_content,
    parse_metrics,
    refusal_content,
    release_content,
)
from fedkd.federation.protocol.release import PrivacyCost, Release
from server.outages import failure_reasons
from server.release_store import PublicSet
from server.requests import (
    Request,
    RequestDispatcher,
    require_quorum,
    wait_for_nodes,
)
from server.steps.prediction_store import PredictionStore
from tests.errors import codes, events, raises
from tests.server.clients import CLIENTS, dispatcher, failures, step_request

PUBLIC = PublicSet("transfer", ["one", "two"], 2)
VALID_REPLY = metrics_content({"num_samples": 3})


def broadcast(server: RequestDispatcher, name: str = "train") -> list[str]:
    requests = [step_request(client, name, f"{name}/{client}") for client in CLIENTS]
    return server.send(requests, lambda request, content: None)


def test_rejected_reply_is_retried_with_the_reason(tmp_path):
    attempts = []

    def reply(client, fields):
        attempts.append((client, fields["attempt"], fields.get("rejected")))
        return metrics_content(
            {"num_samples": -1 if client == "b" and fields["attempt"] < 2 else 3}
        )

    def accept(request, content):
        if parse_metrics(content)["num_samples"] < 0:
            raise ReleaseError("Negative sample count.", key="num_samples")

    server = dispatcher(tmp_path, reply)
    requests = [step_request(client, "train", f"train/{client}") for client in CLIENTS]
    assert server.send(requests, accept) == ["a", "b", "c"]
    assert failures(server) == ["num_samples"] * 2
    reason = failures(server, "reason")[0]
    assert reason
    assert attempts == [
        ("a", 0, None),
        ("b", 0, None),
        ("c", 0, None),
        ("b", 1, reason),
        ("b", 2, reason),
    ]
    entries = list(server.folder.records("ledger"))
    assert [entry["request"] for entry in entries] == ["train/a", "train/c", "train/b"]


def test_client_is_excluded_after_exhausting_retries(tmp_path):
    def reply(client, fields):
        if client == "c":
            raise RuntimeError("a secret")
        return VALID_REPLY

    server = dispatcher(tmp_path, reply, retries=1)
    assert broadcast(server) == ["a", "b"]
    assert failures(server, "code") == ["flower_error"] * 2
    assert "a secret" not in str(events(server.folder))


def test_oversized_reply_is_rejected(tmp_path):
    server = dispatcher(tmp_path, lambda client, fields: VALID_REPLY, retries=0)
    requests = [step_request(client, "train", client, max_reply_bytes=4) for client in CLIENTS]
    assert server.send(requests, lambda request, content: None) == []
    assert failures(server) == ["bytes"] * 3


def test_policy_refusal_is_not_retried(tmp_path):
    server = dispatcher(
        tmp_path, lambda client, fields: refusal_content(Failure("PolicyError: no", "PolicyError"))
    )
    assert broadcast(server) == []
    assert failures(server, "error") == ["PolicyError"] * 3


def test_client_out_of_budget_only_receives_requests_without_privacy_cost(tmp_path):
    received = []

    def reply(client, fields):
        received.append((client, fields["request_id"]))
        spends_budget = str(fields["request_id"]).startswith(("predict", "bias"))
        return (
            refusal_content(Failure("BudgetError: spent", "BudgetError"))
            if client == "a" and spends_budget
            else VALID_REPLY
        )

    server = dispatcher(tmp_path, reply)
    assert broadcast(server, "predict_transfer") == ["b", "c"]
    received.clear()
    assert broadcast(server, "bias") == ["b", "c"]
    assert broadcast(server, "evaluate") == ["a", "b", "c"]
    assert [request for client, request in received if client == "a"] == ["evaluate/a"]
    assert codes(server.folder.warnings()) == ["budget_exhausted"]


def test_client_refusal_is_logged_without_the_offending_value(tmp_path):
    error = PolicyError("No.", key="allow", value="secret", code="forbidden")
    content = refusal_content(Failure.from_error(error))
    server = dispatcher(tmp_path, lambda client, fields: content)
    broadcast(server)
    assert len(events(server.folder, error="PolicyError", key="allow", code="forbidden")) == 3
    assert "secret" not in repr(content)


def test_malicious_client_error_fields_are_sanitized(tmp_path):
    text = "\x1b\n" * 2000
    content = refusal_content(Failure(text, text, text, text))
    server = dispatcher(tmp_path, lambda client, fields: content, retries=0)
    broadcast(server)
    event = events(server.folder)[0]
    for name in ("reason", "error", "key", "code"):
        assert event[name].isprintable() and len(event[name]) <= 1000


def test_traffic_is_logged_in_both_directions(tmp_path):
    server = dispatcher(tmp_path, lambda client, fields: VALID_REPLY)
    broadcast(server)
    counts = [(r["client"], r["direction"]) for r in server.folder.records("wire")]
    assert counts == [(p, "down") for p in CLIENTS] + [(p, "up") for p in CLIENTS]


def release_reply(fields, **changes) -> RecordDict:
    probs = np.full((2, 2), 0.5, np.float32)
    release = Release("probabilities", {"probs": probs}, PUBLIC.id, "l", (0, 2), **changes)
    return release_content(release, str(fields["request_id"]))


@pytest.mark.parametrize(
    "cost",
    [
        PrivacyCost(event={"name": "gaussian", "noise": 1, "often": 3}),
        PrivacyCost(epsilon_spent="much"),  # type: ignore[arg-type]
        PrivacyCost(epsilon_spent=1.0, delta=0.1, unit="village"),
    ],
)
def test_malformed_privacy_cost_excludes_only_its_sender(cost, tmp_path):
    def reply(client, fields):
        return release_reply(fields, privacy_cost=cost if client == "a" else PrivacyCost())

    server = dispatcher(tmp_path, reply, retries=0)
    store = PredictionStore(tmp_path / "teacher_predictions", PUBLIC, "l", 2)
    requests = [step_request(client, "predict_transfer", client) for client in CLIENTS]
    server.request_chunk(store, (0, 2), requests, "predictions")
    assert [client for client in CLIENTS if store.received_chunks(client)] == ["b", "c"]
    assert [entry["client"] for entry in server.folder.records("ledger")] == ["b", "c"]
    assert failures(server) == ["privacy_cost"]


def test_quorum_error_is_raised_only_below_quorum(tmp_path, monkeypatch):
    monkeypatch.setattr("server.requests.NODE_WAIT_SECONDS", 0.0)
    grid = dispatcher(tmp_path, lambda client, fields: VALID_REPLY).grid
    assert len(wait_for_nodes(grid, 5, 3)) == 3
    with raises(QuorumError, key="nodes", value=3):
        wait_for_nodes(grid, 5, 4)
    require_quorum("train", 3, 3)
    with raises(QuorumError, key="clients.quorum", value=3):
        require_quorum("train", 3, 4)


@pytest.mark.parametrize(("present", "can_help"), [(0, False), (1, True)])
def test_lower_quorum_is_only_suggested_if_it_can_help(present, can_help):
    with pytest.raises(QuorumError) as raised:
        require_quorum("train", present, 3)
    assert ("clients.quorum" in raised.value.hint) == can_help


def test_failure_reasons_summarize_latest_request_per_client(tmp_path):
    server = dispatcher(
        tmp_path,
        lambda client, fields: refusal_content(Failure(f"ValueError: no {client}", "ValueError")),
    )
    broadcast(server, "bias")
    broadcast(server)
    lines = failure_reasons(server.folder)
    assert [line.partition(": ")[0] for line in lines] == list(CLIENTS)
    assert lines[0].endswith("no a")
    before = len(list(server.folder.records("events")))
    assert failure_reasons(server.folder, before) == [], "failures before a resume are ignored"


def test_reply_that_would_expand_beyond_its_limit_is_rejected(tmp_path):
    def reply(client, fields):
        arrays = {"probs": np.zeros((10**5 if client == "a" else 1000, 2), np.float32)}
        release = Release("probabilities", arrays, PUBLIC.id, "l", (0, 2))
        return compress_reply(release_content(release, fields["request_id"]))

    server = dispatcher(tmp_path, reply, retries=0)
    assert broadcast(server, "predict_transfer") == ["b", "c"]
    assert failures(server, "code") == ["message_too_large"]
    assert all(record["bytes"] < 1000 for record in server.folder.records("wire"))
    assert all(entry["wire_bytes"] > 8000 for entry in server.folder.records("ledger"))


def test_each_reply_is_handled_before_the_next_is_computed(tmp_path):
    order = []
    server = dispatcher(tmp_path, lambda client, fields: order.append(client) or VALID_REPLY)
    requests = [step_request(client, "train", client) for client in CLIENTS]
    server.send(requests, lambda request, content: order.append(request.client))
    assert order == list("aabbcc")


def test_only_training_steps_are_exempt_from_the_timeout(tmp_path):
    server = dispatcher(tmp_path, lambda client, fields: VALID_REPLY)
    server.training_steps = {"train"}
    for name in ("train", "predict_transfer"):
        message = server._message(Request("a", "train.step", name, {"step": name}), 0, None)
        assert _is_training(message) == (name == "train")
