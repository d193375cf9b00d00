"""Tests for the privacy budget that all runs of a deployed client share."""

import re

import pytest

from clients.client import load_client
from fedkd._utils.json_lines import read_rows, write_rows
from fedkd._utils.locks import file_lock
from fedkd.app.deploy.spending import read_spending
from fedkd.errors import BudgetError, LedgerError, PolicyError
from fedkd.federation._flower.serde import encode_content
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.budget import LOCK_FILE, describe_budget, start_new_budget
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.ledger import open_ledger, read_ledger
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import parse_release, read_refusal
from tests.errors import assert_refused

RUN_A, RUN_B = "aaaaaaaaaaaa/0", "bbbbbbbbbbbb/1"
NOISE = 40.0


def cost(num_samples: int) -> float:
    """Return the epsilon spent on ``num_samples`` predictions at noise scale ``NOISE``."""
    return compute_epsilon([PrivacyEvent("gaussian", NOISE / 2**0.5, num_samples)], 1e-5)


@pytest.fixture
def client(deployed, noisy_label):
    """A deployed client with two runs and a privacy budget for 100 predictions in total."""
    for run in (RUN_A, RUN_B):
        policy = {"name": "noisy-label", "noise_scale": NOISE}
        deployed.set_policy(run, epsilon=cost(100) + 1e-6, mechanism=policy)
    return deployed


def test_all_runs_share_one_privacy_budget(client):
    spent = [
        parse_release(client.request(run, "predict_transfer", run), run).privacy_cost.epsilon_spent
        for run in (RUN_A, RUN_B)
    ]
    assert spent == pytest.approx([cost(50), cost(100)])
    assert_refused(
        client.request(RUN_A, "predict_transfer", start=50, stop=51), BudgetError, key="epsilon"
    )
    assert read_refusal(client.request(RUN_B, "predict_transfer", RUN_B)) is None, (
        "a retry costs nothing"
    )
    entries = read_ledger(client.state / "ledger.jsonl")
    assert [entry["run"] for entry in entries] == [RUN_A, RUN_B]


@pytest.mark.parametrize("limit", [{"max_queries": 120}, {"max_bytes": 4000}])
def test_query_and_byte_limits_apply_across_runs(limit, deployed):
    for run in (RUN_A, RUN_B):
        deployed.set_policy(run, **limit)
    replies = [deployed.request(run, "predict_transfer", run) for run in (RUN_A, RUN_B)]
    assert [read_refusal(reply) for reply in replies] == [None, None]
    sent = sum(len(encode_content(reply)) for reply in replies)
    assert 3000 < sent < 4000, "a third reply must exceed the byte limit"
    reply = deployed.request(RUN_A, "predict_transfer", start=50, stop=100)
    assert_refused(reply, PolicyError, key=next(iter(limit)))


def test_new_cohort_gets_a_byte_limit_of_its_own(client):
    def bytes_sent():
        return open_ledger(client.state / "ledger.jsonl").refresh().bytes_sent

    client.request(RUN_A, "predict_transfer", "a")
    assert bytes_sent() > 1000
    assert start_new_budget(client.state, "food", "other patients", ["an unseen text"])
    assert bytes_sent() == 0


def test_deployed_dp_noise_is_never_repeated(client):
    deployed = load_client(client.directory(RUN_A))
    assert deployed.noise_key.stream("", "") != deployed.noise_key.stream("", "")


@pytest.mark.parametrize("damage", ["truncated", "removed", "replaced"])
def test_client_refuses_requests_if_ledger_is_behind_budget_snapshot(damage, client):
    client.request(RUN_A, "predict_transfer", "a", stop=20)
    client.request(RUN_A, "predict_transfer", "b", start=20, stop=40)
    ledger = client.state / "ledger.jsonl"
    lines = ledger.read_bytes().splitlines(keepends=True)
    ledger.unlink()
    if damage != "removed":
        ledger.write_bytes(lines[0] if damage == "truncated" else b"")
    open_ledger.cache_clear()
    reply = client.request(RUN_A, "predict_transfer", "c", start=40, stop=60)
    assert_refused(reply, LedgerError, code="ledger_truncated", key=None)
    ledger.write_bytes(b"".join(lines))
    assert read_refusal(client.request(RUN_A, "predict_transfer", "c", start=40, stop=60)) is None


def test_client_refuses_requests_if_server_cites_a_missing_ledger_entry(client):
    client.request(RUN_A, "predict_transfer", "a", stop=20)
    (entry,) = read_ledger(client.state / "ledger.jsonl")
    seen = {"ledger_number": 0, "ledger_hash": entry["hash"]}
    assert (
        read_refusal(client.request(RUN_A, "predict_transfer", "b", start=20, stop=30, **seen))
        is None
    )
    seen = {"ledger_number": 7, "ledger_hash": entry["hash"]}
    reply = client.request(RUN_A, "predict_transfer", "c", start=30, stop=40, **seen)
    assert_refused(reply, LedgerError, code="ledger_truncated", key="ledger_number")


def test_new_privacy_budget_resets_usage_only_for_disjoint_data(client):
    client.request(RUN_A, "predict_transfer", "a")
    rows = read_rows(client.directory(RUN_A) / "private.jsonl")
    assert not start_new_budget(client.state, "food", "a new year", [f" {rows['text'][0].upper()}"])
    # The data overlaps, so only the remaining 50 predictions are available.
    assert_refused(
        client.request(RUN_B, "predict_transfer", "b", stop=51), BudgetError, key="epsilon"
    )
    assert start_new_budget(client.state, "food", "other patients", ["an unseen text"])
    write_rows(
        client.directory(RUN_B) / "private.jsonl",
        rows | {"text": [f"new {t}" for t in rows["text"]]},
    )
    release = parse_release(client.request(RUN_B, "predict_transfer", "b"), "b")
    assert release.privacy_cost.epsilon_spent == pytest.approx(cost(50))
    reply = client.request(RUN_A, "predict_transfer", "c", start=50, stop=60)
    assert_refused(reply, BudgetError, code="samples_in_earlier_budget")
    assert not start_new_budget(client.state, "food", "the old ones again", rows["text"])
    reply = client.request(RUN_A, "predict_transfer", "c", start=50, stop=60)
    assert_refused(reply, BudgetError, key="epsilon")  # The usage of both budgets carries over.
    numbers = [entry["number"] for entry in read_ledger(client.state / "ledger.jsonl")]
    assert numbers == list(range(len(numbers)))


def test_budget_summary_shows_usage_and_suggests_reset_after_non_dp_release(client):
    client.request(RUN_A, "predict_transfer", "a", stop=20)
    policy = PrivacyPolicy(epsilon=5, delta=1e-5, max_queries=30)
    summary = describe_budget(client.state, policy)
    assert {f"{cost(20):.4g}", "5", "1e-05", "20", "30"} <= set(
        re.findall(r"\d[\d.e-]*\b", summary)
    )
    assert "new-budget" not in summary
    write_policy(client.directory(RUN_B), PrivacyPolicy())
    client.request(RUN_B, "predict_transfer", "b", stop=20)
    assert "new-budget" in describe_budget(client.state, policy)
    assert "new-budget" not in describe_budget(client.state, PrivacyPolicy())


def test_status_shows_a_total_only_while_it_holds_and_is_known(client, monkeypatch):
    folder = client.state.parent
    monkeypatch.setattr("fedkd.app.deploy.spending.is_server", lambda _: False)
    client.request(RUN_A, "predict_transfer", "a", stop=20)
    (folder / "policy.toml").write_text("epsilon = 5\nmechanism = { name = 'of-a-plugin' }")
    with file_lock(client.state / LOCK_FILE):
        (spending,) = read_spending(folder)
    assert (spending.epsilon, spending.remaining) == pytest.approx((cost(20), 5 - cost(20)))

    (folder / "policy.toml").write_text("allow_without_dp = true")
    write_policy(client.directory(RUN_B), PrivacyPolicy())
    client.request(RUN_B, "predict_transfer", "b", stop=20)
    (spending,) = read_spending(folder)
    assert (spending.epsilon, spending.remaining, spending.error) == (None, None, None)

    (client.state / "ledger.jsonl").unlink()
    assert read_spending(folder)[0].error
    (client.state / "spent.json").unlink()
    client.request(RUN_A, "predict_transfer", "c", ledger_number=1, ledger_hash="0" * 64)
    assert read_spending(folder)[0].error


def test_privacy_budget_is_not_reset_if_sample_hashing_key_is_lost(client):
    client.request(RUN_A, "predict_transfer", "a")
    (client.state / "noise.key").unlink()
    assert not start_new_budget(client.state, "food", "a broken disk", ["an unseen text"])


def test_new_budget_after_ledger_loss_carries_over_recorded_usage(client):
    client.request(RUN_A, "predict_transfer", "a")
    (client.state / "ledger.jsonl").unlink()
    seen = {"ledger_number": 7, "ledger_hash": "0" * 64}
    reply = client.request(RUN_A, "predict_transfer", "b", stop=60, **seen)
    assert_refused(reply, LedgerError, code="ledger_truncated")
    (client.state / "spent.json").rename(client.state / "kept.json")
    forged = {"ledger_number": 2**62, "ledger_hash": "0" * 64}  # Would exhaust the entry numbers.
    for fields in (seen, forged):
        reply = client.request(RUN_A, "predict_transfer", "b", **fields)
        assert_refused(reply, LedgerError, code="ledger_truncated", key="ledger_number")
    assert re.search(r"\b7\b", describe_budget(client.state, PrivacyPolicy(delta=1e-5)))
    (client.state / "kept.json").rename(client.state / "spent.json")
    rows = read_rows(client.directory(RUN_A) / "private.jsonl")
    assert not start_new_budget(client.state, "food", "a broken disk", rows["text"])
    release = parse_release(
        client.request(RUN_A, "predict_transfer", "b", start=50, stop=60, **seen), "b"
    )
    assert release.privacy_cost.epsilon_spent == pytest.approx(cost(60))
    assert [e["number"] for e in read_ledger(client.state / "ledger.jsonl")] == [8, 9]
