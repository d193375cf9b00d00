"""Tests for privacy policy enforcement and accounting on a client's replies."""

from typing import Any

import numpy as np
import pytest
from flwr.app import RecordDict

from clients.client import load_client
from fedkd.errors import BudgetError, LedgerError, PolicyError
from fedkd.federation._flower.serde import encode_content
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.guarantee import UNPROTECTED, get_privacy_unit
from fedkd.federation.privacy.ledger import Ledger, open_ledger, read_ledger, release_entry
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import parse_release, read_refusal
from fedkd.federation.protocol.release import PrivacyCost, Release
from fedkd.federation.run_directory import RunDirectory
from tests.errors import assert_refused


def set_policy(run_dir: RunDirectory, **settings: Any) -> None:
    write_policy(run_dir.client(0), PrivacyPolicy(**settings))


def entries(run_dir: RunDirectory) -> list[dict[str, Any]]:
    return read_ledger(run_dir.client(0) / "ledger.jsonl")


def expect_release(content: RecordDict, request: str) -> Release:
    assert read_refusal(content) is None
    return parse_release(content, request)


def test_predictions_without_a_policy_are_recorded_as_unprotected(run_dir, send_request):
    release = expect_release(send_request("predict_transfer"), "predict_transfer")
    assert release.mechanism == "none" and release.privacy_cost.epsilon_spent is None
    (entry,) = entries(run_dir)
    assert entry["event"] is None and get_privacy_unit(entry) == UNPROTECTED
    assert entry["wire_bytes"] == len(encode_content(send_request("predict_transfer")))
    assert len(entries(run_dir)) == 1


VIOLATIONS = {
    "request kind": ({"allow": ()}, "allow.predictions"),
    "query limit": ({"max_queries": 49}, "max_queries"),
    "byte limit": ({"max_bytes": 100}, "max_bytes"),
    "small client": ({"min_train_samples": 10_000}, "min_train_samples"),
    "large delta": ({"epsilon": 3, "delta": 0.2, "mechanism": {"name": "dp-sgd"}}, "delta"),
    "no mechanism": ({"epsilon": 3}, "mechanism"),
    "pate over budget": (
        {"epsilon": 0.1, "mechanism": {"name": "pate", "num_teachers": 2, "noise_scale": 5}},
        "epsilon",
    ),
    "dp-sgd over budget": (
        {"epsilon": 0.1, "mechanism": {"name": "dp-sgd", "noise_multiplier": 1}},
        "epsilon",
    ),
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_request_violating_privacy_policy_is_refused_without_releasing_data(
    name, run_dir, send_request
):
    settings, key = VIOLATIONS[name]
    set_policy(run_dir, **settings)
    content = send_request("predict_transfer")
    assert_refused(content, BudgetError if key == "epsilon" else PolicyError, key=key)
    assert list(content.keys()) == ["refusal"]
    assert not (run_dir.client(0) / "ledger.jsonl").exists()


def test_random_inputs_for_class_bias_estimate_count_toward_max_queries(run_dir, send_request):
    rows = load_client(run_dir.client(0)).config.num_bias_inputs
    set_policy(run_dir, max_queries=50 + rows - 1)
    expect_release(send_request("predict_transfer"), "predict_transfer")
    assert_refused(send_request("bias"), PolicyError, key="max_queries")
    assert len(entries(run_dir)) == 1
    set_policy(run_dir, max_queries=50 + rows)
    expect_release(send_request("bias"), "bias")


@pytest.mark.parametrize("kind", ["query.describe", "train", "predict_transfer", "bias"])
def test_client_with_invalid_policy_file_refuses_all_requests(kind, run_dir, send_request):
    (run_dir.client(0) / "policy.toml").write_text("unit = 'record'\nepsilon = \n")
    assert_refused(send_request(kind), PolicyError, code="invalid_toml")
    assert not (run_dir.client(0) / "teacher.json").exists()


def test_client_with_tampered_ledger_refuses_requests(run_dir, send_request):
    expect_release(send_request("predict_transfer"), "predict_transfer")
    file = run_dir.client(0) / "ledger.jsonl"
    file.write_text(file.read_text().replace('"row_range": [0, 50]', '"row_range": [0, 5]'))
    before = file.read_bytes()
    open_ledger.cache_clear()
    reply = send_request("predict_transfer", "other", start=50, stop=100)
    assert_refused(reply, LedgerError, code="broken_chain")
    assert file.read_bytes() == before


MECHANISMS = {
    "noisy-label": {"name": "noisy-label", "noise_scale": 20.0},
    "pate": {"name": "pate", "noise_scale": 20.0, "num_teachers": 4},
}


@pytest.mark.parametrize("name", MECHANISMS)
@pytest.mark.usefixtures("noisy_label")
def test_retry_returns_identical_bytes_at_no_privacy_cost(name, run_dir, send_request):
    set_policy(run_dir, epsilon=100, mechanism=MECHANISMS[name])
    first = send_request("predict_transfer", "one")
    release = expect_release(first, "one")
    probs = np.asarray(release.arrays["probs"], np.float64)
    np.testing.assert_allclose(probs.sum(axis=1), 1, atol=4e-3)
    later = send_request("predict_transfer", "two", start=50, stop=100)
    assert (
        expect_release(later, "two").privacy_cost.epsilon_spent
        > release.privacy_cost.epsilon_spent
        > 0
    )
    assert encode_content(send_request("predict_transfer", "one")) == encode_content(first)
    assert len(entries(run_dir)) == 2
    again = expect_release(send_request("predict_transfer", "three"), "three")
    np.testing.assert_array_equal(again.arrays["probs"], release.arrays["probs"])
    last = entries(run_dir)[-1]
    assert last["event"] is None
    assert last["epsilon_spent"] == entries(run_dir)[1]["epsilon_spent"]


@pytest.mark.usefixtures("noisy_label")
def test_dp_mechanism_perturbs_predictions_and_chunks_differ(run_dir, send_request):
    clean = expect_release(send_request("predict_transfer"), "predict_transfer").arrays["probs"]
    (run_dir.client(0) / "ledger.jsonl").unlink()
    set_policy(run_dir, mechanism={"name": "noisy-label", "noise_scale": 1.0})
    one = expect_release(send_request("predict_transfer", "a"), "a").arrays["probs"]
    two = expect_release(send_request("predict_transfer", "b", start=50, stop=100), "b").arrays[
        "probs"
    ]
    assert np.abs(one - clean).max() > 0.1
    assert not np.array_equal(one, two)


def test_requerying_samples_with_different_chunking_or_noise_is_refused(run_dir, send_request):
    set_policy(run_dir, mechanism={"name": "pate", "num_teachers": 2, "noise_scale": 1.0})
    expect_release(send_request("predict_transfer", "a"), "a")
    assert_refused(
        send_request("predict_transfer", "b", start=25, stop=75), PolicyError, key="row_range"
    )
    set_policy(run_dir, mechanism={"name": "pate", "num_teachers": 2, "noise_scale": 9.0})
    assert_refused(send_request("predict_transfer", "a"), PolicyError, key="row_range")
    assert len(entries(run_dir)) == 1


def test_exhausted_privacy_budget_blocks_new_queries_but_allows_retries(run_dir, send_request):
    noise = 20.0
    set_policy(
        run_dir, epsilon=3, mechanism={"name": "pate", "num_teachers": 2, "noise_scale": noise}
    )
    costs = [
        compute_epsilon([PrivacyEvent("gaussian", noise / 2**0.5, 30 * (n + 1))], 1e-5)
        for n in range(5)
    ]
    allowed = sum(cost <= 3 for cost in costs)
    assert 0 < allowed < 5
    for index in range(5):
        rows = {"start": 30 * index, "stop": 30 * index + 30}
        reply = send_request("predict_transfer", f"n{index}", **rows)
        if index < allowed:
            assert read_refusal(reply) is None
        else:
            assert_refused(reply, BudgetError, key="epsilon")
    assert entries(run_dir)[-1]["epsilon_spent"] == pytest.approx(costs[allowed - 1])
    assert entries(run_dir)[-1]["epsilon_spent"] <= 3
    set_policy(
        run_dir, epsilon=0.5, mechanism={"name": "pate", "num_teachers": 2, "noise_scale": noise}
    )
    assert_refused(
        send_request("predict_transfer", "n9", start=149, stop=150), BudgetError, key="epsilon"
    )
    assert read_refusal(send_request("predict_transfer", "n0", start=0, stop=30)) is None
    assert len(entries(run_dir)) == allowed


def spend_then_switch_to_noisy_labels(run_dir, unit: str) -> PrivacyEvent:
    """Record a DP training that protects ``unit``, and set a client-level mechanism."""
    training = PrivacyEvent("sampled-gaussian", 2.0, 100, 0.2)
    cost = PrivacyCost("dp-sgd", {}, unit, 1e-5, training.to_dict(), 5.5552)
    probs = np.full((50, 7), 1 / 7, np.float32)
    earlier = Release("probabilities", {"probs": probs}, "other", "l", (0, 50), privacy_cost=cost)
    ledger = Ledger(run_dir.client(0) / "ledger.jsonl")
    ledger.append(release_entry("client-0", "earlier", earlier, 1400))
    set_policy(run_dir, mechanism={"name": "noisy-label", "noise_scale": 40.0})
    return training


@pytest.mark.usefixtures("noisy_label")
def test_different_mechanisms_for_the_same_unit_compose(run_dir, send_request):
    training = spend_then_switch_to_noisy_labels(run_dir, "client")
    result = expect_release(send_request("predict_transfer"), "predict_transfer").privacy_cost
    noise = PrivacyEvent("gaussian", 40 / 2**0.5, 50)
    assert (result.unit, result.event) == ("client", noise.to_dict())
    assert result.epsilon_spent == pytest.approx(compute_epsilon([training, noise], 1e-5))
    assert entries(run_dir)[-1]["unit"] == "client"


@pytest.mark.usefixtures("noisy_label")
def test_client_level_release_is_refused_after_a_record_level_one(run_dir, send_request):
    spend_then_switch_to_noisy_labels(run_dir, "record")
    assert_refused(send_request("predict_transfer"), BudgetError, key="unit")
    assert [entry["unit"] for entry in entries(run_dir) if entry["event"]] == ["record"]


@pytest.mark.usefixtures("noisy_label")
def test_non_dp_release_voids_the_guarantee_of_later_releases(run_dir, send_request):
    expect_release(send_request("predict_transfer"), "predict_transfer")
    set_policy(run_dir, mechanism={"name": "noisy-label", "noise_scale": 40.0})
    rows = {"start": 50, "stop": 60}
    result = expect_release(send_request("predict_transfer", "later", **rows), "later")
    assert result.privacy_cost.unit is None and result.privacy_cost.epsilon_spent is None
    assert result.privacy_cost.event == PrivacyEvent("gaussian", 40 / 2**0.5, 10).to_dict()
    assert get_privacy_unit(entries(run_dir)[-1]) == UNPROTECTED
    set_policy(run_dir, epsilon=100, mechanism={"name": "noisy-label", "noise_scale": 40.0})
    assert read_refusal(send_request("predict_transfer", "later", **rows)) is None, (
        "retries are allowed"
    )
    reply = send_request("predict_transfer", "last", start=60, stop=70)
    assert_refused(reply, BudgetError, code="unprotected_releases")


def test_dp_sgd_is_accounted_once_for_all_predictions(run_dir, send_request):
    set_policy(run_dir, epsilon=3, mechanism={"name": "dp-sgd", "steps": 5})
    content = send_request("train")
    assert set(content.metric_records["metrics"]) == {"num_samples"}, (
        "the epoch count depends on private data"
    )
    for index in range(3):
        rows = {"start": 50 * index, "stop": 50 * index + 50}
        expect_release(send_request("predict_transfer", f"n{index}", **rows), f"n{index}")
    expect_release(send_request("bias", "bias"), "bias")
    events = [entry["event"] for entry in entries(run_dir)]
    assert [event is not None for event in events] == [False, True, False, False, False]
    totals = {entry["epsilon_spent"] for entry in entries(run_dir)[1:]}
    assert len(totals) == 1 and 2.9 < totals.pop() <= 3
    assert_refused(send_request("evaluate"), PolicyError, key="privacy.mechanism")
    assert (run_dir.client(0) / "teacher" / "privacy.json").is_file()


def test_dp_sgd_policy_rejects_teacher_trained_without_noise(run_dir, send_request):
    send_request("train")
    set_policy(run_dir, epsilon=3, mechanism={"name": "dp-sgd"})
    assert_refused(send_request("predict_transfer"), PolicyError, key="teacher")


def test_dp_policy_refuses_requests_that_its_noise_does_not_cover(run_dir, send_request):
    assert read_refusal(send_request("evaluate")) is None
    set_policy(run_dir, mechanism=MECHANISMS["pate"])
    for kind in ("evaluate", "bias", "subclasses_1"):
        assert_refused(send_request(kind), PolicyError, key="privacy.mechanism")
    assert_refused(send_request("predict_test"), PolicyError, key="privacy.mechanism")
    assert set(send_request("train").metric_records["metrics"]) == {"num_samples"}
