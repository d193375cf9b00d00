"""What a client lets out under its policy: refusals leave nothing, retries cost nothing."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from flwr.app import RecordDict

from clients.client import load_client
from fedkd._flower.serde import encode_content
from fedkd._utils.files import read_json, read_rows, write_json, write_rows
from fedkd.privacy.accountant import PrivacyEvent, epsilon_rdp
from fedkd.privacy.ledger import Ledger, open_ledger, read_ledger, release_entry
from fedkd.privacy.near_duplicates import count_near_duplicates
from fedkd.privacy.policy import write_policy
from fedkd.protocol.messages import parse_release, refusal_reason
from fedkd.protocol.release import PrivacyCost, Release, fingerprint
from fedkd.run_directory import RunDirectory
from fedkd.scenario.privacy import PrivacyPolicy


def policy(folder: RunDirectory, **terms: Any) -> None:
    write_policy(folder.client(0), PrivacyPolicy(**terms))


def entries(folder: RunDirectory) -> list[dict[str, Any]]:
    return read_ledger(folder.client(0) / "ledger.jsonl")


def released(content: RecordDict, request: str) -> Release:
    assert refusal_reason(content) is None
    return parse_release(content, request)


def test_without_a_policy_answers_are_as_they_are(folder, ask):
    release = released(ask("query.predict"), "query.predict")
    assert release.mechanism == "none" and release.epsilon_spent is None
    (entry,) = entries(folder)
    assert entry["event"] is None and "no guarantee" in entry["description"]
    assert entry["wire_bytes"] == len(encode_content(ask("query.predict")))
    assert len(entries(folder)) == 1


REFUSED = {
    "kind": ({"allowed_requests": ("describe",)}, "be one of describe"),
    "row_range": ({"max_queries": 49}, "max_queries=49"),
    "bytes": ({"max_bytes": 100}, "at most 100"),
    "small client": ({"min_train_samples": 10_000}, "min_train_samples=10000"),
    "delta": ({"epsilon": 3, "delta": 0.2, "mechanism": {"name": "dp-sgd"}}, "1 / rows"),
    "no mechanism": ({"epsilon": 3}, "bound epsilon"),
    "cap": ({"epsilon": 0.1, "mechanism": {"name": "gaussian", "noise_scale": 5}}, "BudgetError"),
    "private cap": (
        {"epsilon": 0.1, "mechanism": {"name": "dp-sgd", "noise_multiplier": 1}},
        "BudgetError",
    ),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_the_policy_forbids_is_refused_and_nothing_leaves(name, folder, ask):
    terms, told = REFUSED[name]
    policy(folder, **terms)
    content = ask("query.predict")
    reason = refusal_reason(content)
    assert reason is not None and told in reason
    assert ("BudgetError" if "cap" in name else "PolicyError") in reason
    assert list(content.keys()) == ["refusal"]
    assert not (folder.client(0) / "ledger.jsonl").exists()


def test_a_bias_vector_counts_its_rows_before_it_leaves(folder, ask):
    rows = load_client(folder.client(0)).config.num_bias_inputs
    policy(folder, max_queries=50 + rows - 1)
    released(ask("query.predict"), "query.predict")
    reason = refusal_reason(ask("query.bias"))
    assert reason is not None and f"request={50 + rows}" in reason
    assert len(entries(folder)) == 1
    policy(folder, max_queries=50 + rows)
    released(ask("query.bias"), "query.bias")


@pytest.mark.parametrize("kind", ["query.describe", "train.teacher", "query.predict", "query.bias"])
def test_a_policy_that_does_not_parse_answers_nothing(kind, folder, ask):
    (folder.client(0) / "policy.toml").write_text("unit = 'record'\nepsilon = \n")
    reason = refusal_reason(ask(kind))
    assert reason is not None and "line 2" in reason
    assert not (folder.client(0) / "teacher.json").exists()


def test_a_changed_ledger_stops_the_client(folder, ask):
    released(ask("query.predict"), "query.predict")
    file = folder.client(0) / "ledger.jsonl"
    file.write_text(file.read_text().replace('"row_range": [0, 50]', '"row_range": [0, 5]'))
    before = file.read_bytes()
    open_ledger.cache_clear()
    reason = refusal_reason(ask("query.predict", "other", start=50, stop=100))
    assert reason is not None and "entry 0" in reason and "query.predict" in reason
    assert file.read_bytes() == before


NOISED = {
    "gaussian": {"name": "gaussian", "noise_scale": 20.0},
    "laplace": {"name": "laplace", "noise_scale": 20.0},
    "randomized-response": {"name": "randomized-response", "epsilon_per_query": 0.2},
    "pate": {"name": "pate", "noise_scale": 20.0, "num_teachers": 4},
}


@pytest.mark.parametrize("name", NOISED)
def test_a_retry_is_the_same_bytes_and_spends_nothing(name, folder, ask):
    policy(folder, epsilon=100, mechanism=NOISED[name])
    first = ask("query.predict", "one")
    release = released(first, "one")
    probs = np.asarray(release.arrays["probs"], np.float64)
    np.testing.assert_allclose(probs.sum(axis=1), 1, atol=4e-3)
    later = ask("query.predict", "two", start=50, stop=100)
    assert released(later, "two").epsilon_spent > release.epsilon_spent > 0
    assert encode_content(ask("query.predict", "one")) == encode_content(first)
    assert len(entries(folder)) == 2
    again = released(ask("query.predict", "three"), "three")
    np.testing.assert_array_equal(again.arrays["probs"], release.arrays["probs"])
    last = entries(folder)[-1]
    assert last["event"] is None and "nothing new" in last["description"]
    assert last["epsilon_rdp"] == entries(folder)[1]["epsilon_rdp"]


def test_noise_is_new_for_other_rows_and_gone_for_none(folder, ask):
    clean = released(ask("query.predict"), "query.predict").arrays["probs"]
    (folder.client(0) / "ledger.jsonl").unlink()
    policy(folder, mechanism={"name": "gaussian", "noise_scale": 1.0})
    one = released(ask("query.predict", "a"), "a").arrays["probs"]
    two = released(ask("query.predict", "b", start=50, stop=100), "b").arrays["probs"]
    assert np.abs(one - clean).max() > 0.1
    assert not np.array_equal(one, two)


def test_rows_asked_in_another_block_or_under_other_noise_are_refused(folder, ask):
    policy(folder, mechanism={"name": "gaussian", "noise_scale": 1.0})
    released(ask("query.predict", "a"), "a")
    reason = refusal_reason(ask("query.predict", "b", start=25, stop=75))
    assert reason is not None and "asked once" in reason
    policy(folder, mechanism={"name": "gaussian", "noise_scale": 9.0})
    reason = refusal_reason(ask("query.predict", "a"))
    assert reason is not None and "asked once" in reason
    assert len(entries(folder)) == 1


def test_a_cap_refuses_at_the_right_request_and_still_repeats_what_was_paid(folder, ask):
    noise = 20.0
    policy(folder, epsilon=3, mechanism={"name": "gaussian", "noise_scale": noise})
    costs = [
        epsilon_rdp([PrivacyEvent("gaussian", noise / 2**0.5, 30 * (n + 1))], 1e-5)
        for n in range(5)
    ]
    allowed = sum(cost <= 3 for cost in costs)
    assert 0 < allowed < 5
    for number in range(5):
        rows = {"start": 30 * number, "stop": 30 * number + 30}
        reason = refusal_reason(ask("query.predict", f"n{number}", **rows))
        assert (reason is None) == (number < allowed)
        assert reason is None or "BudgetError" in reason
    assert entries(folder)[-1]["epsilon_rdp"] == pytest.approx(costs[allowed - 1])
    assert entries(folder)[-1]["epsilon_rdp"] <= 3
    policy(folder, epsilon=0.5, mechanism={"name": "gaussian", "noise_scale": noise})
    spent = refusal_reason(ask("query.predict", "n9", start=149, stop=150))
    assert spent is not None and "BudgetError" in spent, "a cap that is already spent"
    assert refusal_reason(ask("query.predict", "n0", start=0, stop=30)) is None
    assert len(entries(folder)) == allowed


def test_a_running_total_is_for_those_whom_all_releases_protect(folder, ask):
    """Noise for the whole client after a private training: together they protect a record."""
    training = PrivacyEvent("sampled-gaussian", 2.0, 100, 0.2)
    account = PrivacyCost("dp-sgd", {}, "record", 1e-5, training.to_dict(), 5.5552, 5.0)
    probs = np.full((50, 7), 1 / 7, np.float32)
    earlier = Release(
        "probabilities", {"probs": probs}, "other", "l", (0, 50), privacy_cost=account
    )
    ledger = Ledger(folder.client(0) / "ledger.jsonl")
    ledger.append(release_entry("client-0", "earlier", earlier, 1400))
    policy(folder, mechanism={"name": "gaussian", "noise_scale": 40.0})
    found = released(ask("query.predict"), "query.predict").privacy_cost
    noise = PrivacyEvent("gaussian", 40 / 2**0.5, 50)
    assert (found.unit, found.event) == ("record", noise.to_dict())
    assert found.epsilon_rdp == pytest.approx(epsilon_rdp([training, noise], 1e-5))
    assert "for one training record" in entries(folder)[-1]["description"]


def test_answers_without_a_guarantee_leave_none_for_later_ones(folder, ask):
    released(ask("query.predict"), "query.predict")
    policy(folder, mechanism={"name": "gaussian", "noise_scale": 40.0})
    rows = {"start": 50, "stop": 60}
    found = released(ask("query.predict", "later", **rows), "later")
    assert found.privacy_cost.unit is None and found.epsilon_spent is None
    assert found.privacy_cost.event == PrivacyEvent("gaussian", 40 / 2**0.5, 10).to_dict()
    assert "no guarantee" in entries(folder)[-1]["description"]
    policy(folder, epsilon=100, mechanism={"name": "gaussian", "noise_scale": 40.0})
    assert refusal_reason(ask("query.predict", "later", **rows)) is None, "it has left already"
    reason = refusal_reason(ask("query.predict", "last", start=60, stop=70))
    assert reason is not None and "BudgetError" in reason and "client's cap of 100" in reason


def test_private_training_is_paid_once_and_covers_all_answers(folder, ask):
    policy(folder, epsilon=3, mechanism={"name": "dp-sgd", "steps": 5})
    content = ask("train.teacher")
    assert set(content.metric_records["metrics"]) == {"num_samples"}, (
        "epochs would tell about the data"
    )
    for number in range(3):
        rows = {"start": 50 * number, "stop": 50 * number + 50}
        released(ask("query.predict", f"n{number}", **rows), f"n{number}")
    released(ask("query.bias", "bias"), "bias")
    events = [entry["event"] for entry in entries(folder)]
    assert [event is not None for event in events] == [False, True, False, False, False]
    totals = {entry["epsilon_rdp"] for entry in entries(folder)[1:]}
    assert len(totals) == 1 and 2.9 < totals.pop() <= 3
    assert "PolicyError" in (refusal_reason(ask("evaluate.teacher")) or "")
    assert (folder.client(0) / "teacher" / "privacy.json").is_file()


def test_a_teacher_trained_without_noise_is_not_passed_off_as_private(folder, ask):
    ask("train.teacher")
    policy(folder, epsilon=3, mechanism={"name": "dp-sgd"})
    reason = refusal_reason(ask("query.predict"))
    assert reason is not None and "trained without noise" in reason


def test_exact_averages_leave_only_without_a_guarantee(folder, ask):
    assert refusal_reason(ask("evaluate.teacher")) is None
    policy(folder, mechanism=NOISED["gaussian"])
    for kind in ("evaluate.teacher", "query.follow_up", "query.send_consensus"):
        assert "PolicyError" in (refusal_reason(ask(kind)) or "")
    assert "PolicyError" in (refusal_reason(ask("query.predict", set="test")) or "")
    assert set(ask("train.teacher").metric_records["metrics"]) == {"num_samples"}


def test_a_bias_vector_is_a_release_with_its_own_price(folder, ask):
    policy(folder, mechanism=NOISED["gaussian"])
    release = released(ask("query.bias", "bias"), "bias")
    (entry,) = entries(folder)
    assert entry["event"]["count"] == 1 and entry["kind"] == "statistic"
    assert "label counts" in entry["description"]
    assert float(np.asarray(release.arrays["bias"], np.float64).sum()) == pytest.approx(1, abs=1e-3)
    policy(folder, mechanism=NOISED["randomized-response"])
    assert "PolicyError" in (refusal_reason(ask("query.bias", "again")) or "")


def test_public_rows_that_repeat_private_ones_are_noticed(folder, ask):
    policy(folder, max_near_duplicate_fraction=0.02)
    assert refusal_reason(ask("query.predict")) is None
    own = read_rows(folder.client(0) / "private.jsonl")["text"]
    asked = read_rows(folder.public / "transfer.jsonl")["text"]
    smuggled = [f"{text} indeed" for text in own[:20]] + asked[20:]
    assert count_near_duplicates(smuggled, own) >= 15
    (folder.public / "transfer.jsonl").unlink()
    write_rows(folder.public / "transfer.jsonl", {"text": smuggled})
    reason = refusal_reason(ask("query.predict", "again", transfer_id=fingerprint(smuggled)))
    assert reason is not None and "max_near_duplicate_fraction" in reason
    assert not any(text in reason for text in own[:20])


def test_votes_leave_a_note_for_the_clients_own_eyes(folder, ask):
    policy(folder, mechanism=NOISED["pate"])
    released(ask("query.predict"), "query.predict")
    note = read_json(folder.client(0) / "not-publishable.json")
    assert "NOT PUBLISHABLE" in note["warning"]
    assert "data_dependent" not in str(entries(folder))
    assert len(list((folder.client(0) / "teacher").glob("[0-9]*"))) == 4


def test_statistics_of_private_rows_pay_for_noise_of_their_own(folder, ask):
    home = folder.client(0)
    test = fingerprint(read_rows(folder.public / "test.jsonl")["text"])
    reason = refusal_reason(ask("query.density_ratio", "refused", test_id=test))
    assert reason is not None and "density_ratio" in reason, "the client kept no budget for it"
    write_json(home / "client.json", read_json(home / "client.json") | {"density_ratios": True})
    exact = released(ask("query.density_ratio", "exact", test_id=test), "exact").arrays["ratios"]
    policy(folder, epsilon=3, mechanism={"name": "dp-sgd", "steps": 5})
    (home / "ledger.jsonl").unlink()
    first, again = (
        released(ask("query.density_ratio", name, test_id=test), name)
        for name in ("first", "again")
    )
    np.testing.assert_array_equal(first.arrays["ratios"], again.arrays["ratios"])
    assert first.privacy_cost.event is not None and again.privacy_cost.event is None
    assert not np.array_equal(exact, first.arrays["ratios"])
    released(ask("query.predict", "answer"), "answer")
    last = entries(folder)[-1]
    assert last["event"]["name"] == "sampled-gaussian" and 2.9 < last["epsilon_rdp"] <= 3
