"""Requests: repeated with the reason, given up where that is no use, and written down."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import RecordDict

from fedkd.errors import PolicyError, QuorumError, ReleaseError
from fedkd.protocol.messages import (
    Failure,
    metrics_content,
    parse_metrics,
    refusal_content,
    release_content,
)
from fedkd.protocol.release import PrivacyCost, Release
from server.classification.store import PredictionStore
from server.requests import (
    Request,
    RequestDispatcher,
    failure_reasons,
    require_quorum,
    wait_for_nodes,
)
from server.store import PublicSet
from tests.errors import codes, events
from tests.server.clients import CLIENTS, dispatcher, reasons

PUBLIC = PublicSet("transfer", ["one", "two"], 2)
HONEST = metrics_content({"num_samples": 3})


def ask_all(asker: RequestDispatcher, message_type: str = "train.teacher") -> list[str]:
    requests = [Request(client, message_type, f"{message_type}/{client}") for client in CLIENTS]
    return asker.send(requests, lambda request, content: None)


def test_a_rejected_reply_is_asked_for_again_with_the_reason(tmp_path):
    told = []

    def reply(client, fields):
        told.append((client, fields["attempt"], fields.get("rejected")))
        return metrics_content(
            {"num_samples": -1 if client == "b" and fields["attempt"] < 2 else 3}
        )

    def accept(request, content):
        if parse_metrics(content)["num_samples"] < 0:
            raise ReleaseError("Expected more rows.")

    asker = dispatcher(tmp_path, reply)
    requests = [Request(client, "train.teacher", f"train/{client}") for client in CLIENTS]
    assert asker.send(requests, accept) == ["a", "b", "c"]
    reason = "rejected: Expected more rows."
    assert told == [
        ("a", 0, None),
        ("b", 0, None),
        ("c", 0, None),
        ("b", 1, reason),
        ("b", 2, reason),
    ]
    assert reasons(asker) == [reason] * 2
    entries = list(asker.folder.records("ledger"))
    assert [entry["request"] for entry in entries] == ["train/a", "train/c", "train/b"]


def test_a_client_that_fails_every_time_is_left_out(tmp_path):
    def reply(client, fields):
        if client == "c":
            raise RuntimeError("a secret")
        return HONEST

    asker = dispatcher(tmp_path, reply, retries=1)
    assert ask_all(asker) == ["a", "b"]
    assert reasons(asker) == ["Flower error 2: RuntimeError"] * 2


def test_a_reply_above_its_limit_is_rejected(tmp_path):
    asker = dispatcher(tmp_path, lambda client, fields: HONEST, retries=0)
    requests = [Request(client, "train.teacher", client, max_reply_bytes=4) for client in CLIENTS]
    assert asker.send(requests, lambda request, content: None) == []
    assert all("be at most 4" in reason for reason in reasons(asker))


def test_what_a_policy_forbids_is_asked_once(tmp_path):
    asker = dispatcher(
        tmp_path, lambda client, fields: refusal_content(Failure("PolicyError: no", "PolicyError"))
    )
    assert ask_all(asker) == []
    assert reasons(asker) == ["refused: PolicyError: no"] * 3


def test_a_client_without_budget_is_asked_for_nothing_that_costs_any(tmp_path):
    asked = []

    def reply(client, fields):
        asked.append((client, fields["request_id"]))
        costs = str(fields["request_id"]).startswith("query")
        return (
            refusal_content(Failure("BudgetError: spent", "BudgetError"))
            if client == "a" and costs
            else HONEST
        )

    asker = dispatcher(tmp_path, reply)
    assert ask_all(asker, "query.predict") == ["b", "c"]
    asked.clear()
    assert ask_all(asker, "query.bias") == ["b", "c"]
    assert ask_all(asker, "evaluate.teacher") == ["a", "b", "c"]
    assert [request for client, request in asked if client == "a"] == ["evaluate.teacher/a"]
    assert codes(asker.folder.warnings()) == ["budget_exhausted"]


def test_refusal_fields_reach_the_event_log_without_the_value(tmp_path):
    error = PolicyError("No.", key="allowed_requests", value="secret", code="forbidden")
    content = refusal_content(Failure.from_error(error))
    asker = dispatcher(tmp_path, lambda client, fields: content)
    ask_all(asker)
    assert (
        len(events(asker.folder, error="PolicyError", key="allowed_requests", code="forbidden"))
        == 3
    )
    assert "secret" not in repr(content)


def test_hostile_refusal_fields_are_sanitized(tmp_path):
    text = "\x1b\n" * 2000
    content = refusal_content(Failure(text, text, text, text))
    asker = dispatcher(tmp_path, lambda client, fields: content, retries=0)
    ask_all(asker)
    event = events(asker.folder)[0]
    for name in ("reason", "error", "key", "code"):
        assert event[name].isprintable() and len(event[name]) <= 1000


def test_every_content_is_counted(tmp_path):
    asker = dispatcher(tmp_path, lambda client, fields: HONEST)
    ask_all(asker)
    counts = [(r["client"], r["direction"]) for r in asker.folder.records("wire")]
    assert counts == [(p, "down") for p in CLIENTS] + [(p, "up") for p in CLIENTS]


def released(fields, **changes) -> RecordDict:
    probs = np.full((2, 2), 0.5, np.float32)
    release = Release("probabilities", {"probs": probs}, PUBLIC.id, "l", (0, 2), **changes)
    return release_content(release, str(fields["request_id"]))


@pytest.mark.parametrize(
    "account",
    [
        PrivacyCost(event={"name": "gaussian", "noise": 1, "often": 3}),
        PrivacyCost(epsilon_rdp="much"),  # type: ignore[arg-type]
        PrivacyCost(epsilon_rdp=1.0, delta=0.1, unit="village"),
    ],
)
def test_an_account_that_no_client_writes_harms_nobody_else(account, tmp_path):
    def reply(client, fields):
        return released(fields, privacy_cost=account if client == "a" else PrivacyCost())

    asker = dispatcher(tmp_path, reply, retries=0)
    store = PredictionStore(tmp_path / "teacher_predictions", PUBLIC, "l", 2)
    requests = [Request(client, "query.predict", client) for client in CLIENTS]
    asker.request_chunk(store, (0, 2), requests, "answers")
    assert [client for client in CLIENTS if store.received_chunks(client)] == ["b", "c"]
    assert [entry["client"] for entry in asker.folder.records("ledger")] == ["b", "c"]
    assert "privacy_cost" in reasons(asker)[0]


def test_a_quorum_is_enough_and_less_is_not(tmp_path, monkeypatch):
    monkeypatch.setattr("server.requests.NODE_WAIT_SECONDS", 0.0)
    grid = dispatcher(tmp_path, lambda client, fields: HONEST).grid
    assert len(wait_for_nodes(grid, 5, 3)) == 3
    with pytest.raises(QuorumError, match="be at least 4"):
        wait_for_nodes(grid, 5, 4)
    require_quorum("train", 3, 3)
    with pytest.raises(QuorumError, match="quorum=4"):
        require_quorum("train", 3, 4)


def test_the_last_failures_are_told_with_their_reasons(tmp_path):
    asker = dispatcher(
        tmp_path,
        lambda client, fields: refusal_content(Failure(f"ValueError: no {client}", "ValueError")),
    )
    ask_all(asker, "query.bias")
    ask_all(asker)
    told = failure_reasons(asker.folder)
    assert [line.partition(": ")[0] for line in told] == list(CLIENTS)
    assert told[0].endswith("no a")
    before = len(list(asker.folder.records("events")))
    assert failure_reasons(asker.folder, before) == [], "they may be mended"
