"""What a client's runs on real machines may spend together, whatever happens to its folder."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clients.client import load_client
from fedkd._flower.serde import encode_content
from fedkd._utils.files import read_rows, write_rows
from fedkd.privacy.accountant import PrivacyEvent, epsilon_rdp
from fedkd.privacy.budget import describe_budget, start_new_budget
from fedkd.privacy.ledger import open_ledger, read_ledger
from fedkd.privacy.policy import write_policy
from fedkd.protocol.messages import parse_release, refusal_reason
from fedkd.scenario.privacy import PrivacyPolicy

ONE, TWO = "aaaaaaaaaaaa/0", "bbbbbbbbbbbb/1"
NOISE = 40.0


def cost(rows: int) -> float:
    """Epsilon of so many rows with the noise of these tests."""
    return epsilon_rdp([PrivacyEvent("gaussian", NOISE / 2**0.5, rows)], 1e-5)


@pytest.fixture
def client(deployed):
    """A client that may answer 100 rows in all, and two runs that ask it."""
    for run in (ONE, TWO):
        policy = {"name": "gaussian", "noise_scale": NOISE}
        deployed.protect(run, epsilon=cost(100) + 1e-6, mechanism=policy)
    return deployed


def test_all_runs_spend_one_budget(client):
    spent = [
        parse_release(client.ask(run, "query.predict", run), run).epsilon_spent
        for run in (ONE, TWO)
    ]
    assert spent == pytest.approx([cost(50), cost(100)])
    assert "BudgetError" in refusal_reason(client.ask(ONE, "query.predict", start=50, stop=51))
    assert refusal_reason(client.ask(TWO, "query.predict", TWO)) is None, "a retry costs nothing"
    entries = read_ledger(client.state / "ledger.jsonl")
    assert [entry["run"] for entry in entries] == [ONE, TWO]


@pytest.mark.parametrize("limit", [{"max_queries": 120}, {"max_bytes": 3000}])
def test_rows_and_bytes_are_counted_over_all_runs(limit, deployed):
    for run in (ONE, TWO):
        deployed.protect(run, **limit)
    replies = [deployed.ask(run, "query.predict", run) for run in (ONE, TWO)]
    assert [refusal_reason(reply) for reply in replies] == [None, None]
    sent = sum(len(encode_content(reply)) for reply in replies)
    assert 2000 < sent < 3000, "a third answer of this size is too much"
    reason = refusal_reason(deployed.ask(ONE, "query.predict", start=50, stop=100))
    assert next(iter(limit)).removeprefix("max_") in reason and "be at most" in reason


def test_noise_is_secret_and_belongs_to_what_it_covers(client):
    key = load_client(client.home(ONE)).noise_key
    assert len(key.secret) == 32 and key.secret == (client.state / "noise.key").read_bytes()
    streams = [key, replace(key, secret=b""), key.bind(b"a"), key.bind(b"b")]
    assert len({one.stream("", "").key for one in streams}) == 4
    simulated = replace(key, secret=b"")
    assert simulated.bind(b"a") == simulated


@pytest.mark.parametrize("loss", ["cut", "removed", "replaced"])
def test_a_ledger_that_holds_less_than_spent_json_has_seen_stops_the_client(loss, client):
    client.ask(ONE, "query.predict", "a", stop=20)
    client.ask(ONE, "query.predict", "b", start=20, stop=40)
    ledger = client.state / "ledger.jsonl"
    lines = ledger.read_bytes().splitlines(keepends=True)
    ledger.unlink()
    if loss != "removed":
        ledger.write_bytes(lines[0] if loss == "cut" else b"")
    open_ledger.cache_clear()
    reason = refusal_reason(client.ask(ONE, "query.predict", "c", start=40, stop=60))
    assert "entry 1 as spent.json has seen it" in reason
    ledger.write_bytes(b"".join(lines))
    assert refusal_reason(client.ask(ONE, "query.predict", "c", start=40, stop=60)) is None


def test_a_server_that_has_seen_more_than_the_ledger_holds_gets_nothing(client):
    client.ask(ONE, "query.predict", "a", stop=20)
    (entry,) = read_ledger(client.state / "ledger.jsonl")
    seen = {"ledger_number": 0, "ledger_hash": entry["hash"]}
    assert refusal_reason(client.ask(ONE, "query.predict", "b", start=20, stop=30, **seen)) is None
    seen = {"ledger_number": 7, "ledger_hash": entry["hash"]}
    reason = refusal_reason(client.ask(ONE, "query.predict", "c", start=30, stop=40, **seen))
    assert "entry 7 as the server has seen it; it ends with entry 1" in reason


def test_another_budget_begins_for_new_rows_alone_and_counts_on_behind_the_old_one(client):
    client.ask(ONE, "query.predict", "a")
    rows = read_rows(client.home(ONE) / "private.jsonl")
    assert not start_new_budget(client.state, "food", "a new year", [f" {rows['text'][0].upper()}"])
    reason = refusal_reason(client.ask(TWO, "query.predict", "b", stop=51))
    assert "BudgetError" in reason, "the rows are in the old budget, of which 50 answers are left"
    assert start_new_budget(client.state, "food", "other patients", ["nobody has seen this"])
    write_rows(
        client.home(TWO) / "private.jsonl", rows | {"text": [f"new {t}" for t in rows["text"]]}
    )
    release = parse_release(client.ask(TWO, "query.predict", "b"), "b")
    assert release.epsilon_spent == pytest.approx(cost(50))
    reason = refusal_reason(client.ask(ONE, "query.predict", "c", start=50, stop=60))
    assert "private rows" in reason and "new-budget" in reason, "the old rows' budget is closed"
    assert not start_new_budget(client.state, "food", "the old ones again", rows["text"])
    reason = refusal_reason(client.ask(ONE, "query.predict", "c", start=50, stop=60))
    assert "BudgetError" in reason, "what both budgets have spent is counted"
    numbers = [entry["number"] for entry in read_ledger(client.state / "ledger.jsonl")]
    assert numbers == list(range(len(numbers)))


def test_an_operator_reads_what_is_left_and_that_nothing_is(client):
    client.ask(ONE, "query.predict", "a", stop=20)
    policy = PrivacyPolicy(epsilon=5, delta=1e-5, max_queries=30)
    told = describe_budget(client.state, policy)
    assert " of 5 at delta 1e-05, 20 of 30 rows, " in told and "no new answer" not in told
    write_policy(client.home(TWO), PrivacyPolicy())
    client.ask(TWO, "query.predict", "b", stop=20)
    assert "no new answer leaves under epsilon = 5" in describe_budget(client.state, policy)
    assert "no new answer" not in describe_budget(client.state, PrivacyPolicy())


def test_rows_whose_marks_cannot_be_read_are_old_ones(client):
    client.ask(ONE, "query.predict", "a")
    (client.state / "noise.key").unlink()
    assert not start_new_budget(client.state, "food", "a broken disk", ["nobody has seen this"])


def test_a_lost_ledger_is_followed_by_one_that_begins_with_what_is_known(client):
    client.ask(ONE, "query.predict", "a")
    (client.state / "ledger.jsonl").unlink()
    seen = {"ledger_number": 7, "ledger_hash": "0" * 64}
    assert "LedgerError" in refusal_reason(client.ask(ONE, "query.predict", "b", stop=60, **seen))
    (client.state / "spent.json").rename(client.state / "kept.json")
    assert "the server has seen it" in refusal_reason(client.ask(ONE, "query.predict", "b", **seen))
    lie = {"ledger_number": 2**62, "ledger_hash": "0" * 64}  # behind it no number would be left
    assert "the server has seen it" in refusal_reason(client.ask(ONE, "query.predict", "b", **lie))
    assert "it has seen entry 7" in describe_budget(client.state, PrivacyPolicy(delta=1e-5))
    (client.state / "kept.json").rename(client.state / "spent.json")
    rows = read_rows(client.home(ONE) / "private.jsonl")
    assert not start_new_budget(client.state, "food", "a broken disk", rows["text"])
    release = parse_release(client.ask(ONE, "query.predict", "b", start=50, stop=60, **seen), "b")
    assert release.epsilon_spent == pytest.approx(cost(60))
    assert [e["number"] for e in read_ledger(client.state / "ledger.jsonl")] == [8, 9]
