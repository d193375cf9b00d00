"""Requests: repeated with the reason, given up where that is no use, and written down."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import RecordDict

from fedkd.errors import PolicyError, QuorumError, ReleaseError
from fedkd.protocol.messages import (
    Failure,
    metrics_content,
    metrics_figures,
    refusal_content,
    release_content,
)
from fedkd.protocol.release import Account, Release
from server.classification.store import ProbabilityStore
from server.requests import (
    Request,
    RequestDispatcher,
    failure_reasons,
    require_quorum,
    wait_for_nodes,
)
from server.store import PublicSet
from tests.errors import codes, events
from tests.server.parties import PARTIES, dispatcher, reasons

PUBLIC = PublicSet("transfer", ["one", "two"], 2)
HONEST = metrics_content({"rows": 3})


def ask_all(asker: RequestDispatcher, message_type: str = "train.teacher") -> list[str]:
    requests = [Request(party, message_type, f"{message_type}/{party}") for party in PARTIES]
    return asker.ask(requests, lambda request, content: None)


def test_a_rejected_reply_is_asked_for_again_with_the_reason(tmp_path):
    told = []

    def reply(party, fields):
        told.append((party, fields["attempt"], fields.get("rejected")))
        return metrics_content({"rows": -1 if party == "b" and fields["attempt"] < 2 else 3})

    def accept(request, content):
        if metrics_figures(content)["rows"] < 0:
            raise ReleaseError("Expected more rows.")

    asker = dispatcher(tmp_path, reply)
    requests = [Request(party, "train.teacher", f"train/{party}") for party in PARTIES]
    assert asker.ask(requests, accept) == ["a", "b", "c"]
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


def test_a_party_that_fails_every_time_is_left_out(tmp_path):
    def reply(party, fields):
        if party == "c":
            raise RuntimeError("a secret")
        return HONEST

    asker = dispatcher(tmp_path, reply, retries=1)
    assert ask_all(asker) == ["a", "b"]
    assert reasons(asker) == ["Flower error 2: RuntimeError"] * 2


def test_a_reply_above_its_limit_is_rejected(tmp_path):
    asker = dispatcher(tmp_path, lambda party, fields: HONEST, retries=0)
    requests = [Request(party, "train.teacher", party, limit=4) for party in PARTIES]
    assert asker.ask(requests, lambda request, content: None) == []
    assert all("be at most 4" in reason for reason in reasons(asker))


def test_what_a_policy_forbids_is_asked_once(tmp_path):
    asker = dispatcher(
        tmp_path, lambda party, fields: refusal_content(Failure("PolicyError: no", "PolicyError"))
    )
    assert ask_all(asker) == []
    assert reasons(asker) == ["refused: PolicyError: no"] * 3


def test_a_party_without_budget_is_asked_for_nothing_that_costs_any(tmp_path):
    asked = []

    def reply(party, fields):
        asked.append((party, fields["request_id"]))
        costs = str(fields["request_id"]).startswith("query")
        return (
            refusal_content(Failure("BudgetError: spent", "BudgetError"))
            if party == "a" and costs
            else HONEST
        )

    asker = dispatcher(tmp_path, reply)
    assert ask_all(asker, "query.answer") == ["b", "c"]
    asked.clear()
    assert ask_all(asker, "query.bias") == ["b", "c"]
    assert ask_all(asker, "evaluate.teacher") == ["a", "b", "c"]
    assert [request for party, request in asked if party == "a"] == ["evaluate.teacher/a"]
    assert codes(asker.folder.warnings()) == ["budget_exhausted"]


def test_refusal_fields_reach_the_event_log_without_the_value(tmp_path):
    error = PolicyError("No.", key="requests", value="secret", code="forbidden")
    content = refusal_content(Failure.from_error(error))
    asker = dispatcher(tmp_path, lambda party, fields: content)
    ask_all(asker)
    assert len(events(asker.folder, error="PolicyError", key="requests", code="forbidden")) == 3
    assert "secret" not in repr(content)


def test_hostile_refusal_fields_are_sanitized(tmp_path):
    text = "\x1b\n" * 2000
    content = refusal_content(Failure(text, text, text, text))
    asker = dispatcher(tmp_path, lambda party, fields: content, retries=0)
    ask_all(asker)
    event = events(asker.folder)[0]
    for name in ("reason", "error", "key", "code"):
        assert event[name].isprintable() and len(event[name]) <= 1000


def test_every_content_is_counted(tmp_path):
    asker = dispatcher(tmp_path, lambda party, fields: HONEST)
    ask_all(asker)
    counts = [(r["party"], r["direction"]) for r in asker.folder.records("wire")]
    assert counts == [(p, "down") for p in PARTIES] + [(p, "up") for p in PARTIES]


def released(fields, **changes) -> RecordDict:
    probs = np.full((2, 2), 0.5, np.float32)
    release = Release("probabilities", {"probs": probs}, PUBLIC.id, "l", (0, 2), **changes)
    return release_content(release, str(fields["request_id"]))


@pytest.mark.parametrize(
    "account",
    [
        Account(event={"name": "gaussian", "noise": 1, "often": 3}),
        Account(epsilon_rdp="much"),  # type: ignore[arg-type]
        Account(epsilon_rdp=1.0, delta=0.1, unit="village"),
    ],
)
def test_an_account_that_no_party_writes_harms_nobody_else(account, tmp_path):
    def reply(party, fields):
        return released(fields, account=account if party == "a" else Account())

    asker = dispatcher(tmp_path, reply, retries=0)
    store = ProbabilityStore(tmp_path / "intake", PUBLIC, "l", 2)
    requests = [Request(party, "query.answer", party) for party in PARTIES]
    asker.ask_for_block(store, (0, 2), requests, "answers")
    assert [party for party in PARTIES if store.delivered_blocks(party)] == ["b", "c"]
    assert [entry["party"] for entry in asker.folder.records("ledger")] == ["b", "c"]
    assert "account" in reasons(asker)[0]


def test_a_quorum_is_enough_and_less_is_not(tmp_path, monkeypatch):
    monkeypatch.setattr("server.requests.NODE_WAIT_SECONDS", 0.0)
    grid = dispatcher(tmp_path, lambda party, fields: HONEST).grid
    assert len(wait_for_nodes(grid, 5, 3)) == 3
    with pytest.raises(QuorumError, match="be at least 4"):
        wait_for_nodes(grid, 5, 4)
    require_quorum("train", 3, 3)
    with pytest.raises(QuorumError, match="quorum=4"):
        require_quorum("train", 3, 4)


def test_the_last_failures_are_told_with_their_reasons(tmp_path):
    asker = dispatcher(
        tmp_path,
        lambda party, fields: refusal_content(Failure(f"ValueError: no {party}", "ValueError")),
    )
    ask_all(asker, "query.bias")
    ask_all(asker)
    told = failure_reasons(asker.folder)
    assert [line.partition(": ")[0] for line in told] == list(PARTIES)
    assert told[0].endswith("no a")
    before = len(list(asker.folder.records("events")))
    assert failure_reasons(asker.folder, before) == [], "they may be mended"
