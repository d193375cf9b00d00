"""Tests for differentially private word counts and their privacy accounting."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from clients.client import Client, load_client
from clients.topics.client import load_topic_client
from fedkd._utils.files import read_arrays, read_json, read_rows
from fedkd.app.experiment.prepare import prepare_run
from fedkd.app.experiment.runner import run_scenario
from fedkd.app.report.terminal.ledger import print_ledger
from fedkd.app.tasks.task_type import make_plan
from fedkd.data.types.storage import fingerprint
from fedkd.errors import BudgetError, PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.budget import word_release_cost
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.guarantee import guarantees_by_client
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.privacy.laplace_threshold import WordNoise
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.federation.privacy.policy import merge_policies, write_policy
from fedkd.federation.protocol.release import PrivacyCost
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.topics.encoding import unpack_words
from fedkd.federation.topics.vocabulary import (
    document_frequencies,
    release_word_counts,
)
from tests.errors import events, raises
from tests.topics.small_run import small_topics

VOCABULARY = {"epsilon": 40.0, "delta": 1e-6, "max_words_per_doc": 20}


def stream(seed: int):
    return NoiseKey(seed, "a", b"").stream("vocabulary", "")


def random_texts(seed: int, count: int = 30) -> list[str]:
    rng = np.random.default_rng(seed)
    return [
        " ".join(f"w{i}" for i in rng.zipf(1.3, rng.integers(0, 15)) % 40) for _ in range(count)
    ]


def released_counts(folder: Path, **config: object) -> dict[str, int]:
    """Return the word counts that a client releases, with ``config`` overriding its settings."""
    client = load_client(folder)
    client = Client(folder, replace(client.config, **config))
    public_id = fingerprint(client.public_inputs("transfer"))
    arrays = load_topic_client(client).release_word_counts(public_id).arrays
    return dict(zip(unpack_words(arrays["words"]), arrays["frequencies"].tolist(), strict=True))


def test_word_counts_without_dp_noise_are_exact_above_min_df():
    texts = random_texts(0)
    counts = document_frequencies(texts)
    common = {word: counts[word] for word in sorted(counts) if counts[word] >= 3}
    assert release_word_counts(texts, min_df=3) == common
    assert set(common) < set(counts)


@pytest.mark.parametrize("cap", [1, 3, 50])
def test_word_count_sensitivity_is_bounded_by_max_words_per_doc(cap):
    texts = random_texts(1)
    full = document_frequencies(texts, cap)
    for index in range(len(texts)):
        neighbor = document_frequencies(texts[:index] + texts[index + 1 :], cap)
        changes = {
            word: full[word] - neighbor[word] for word in full if full[word] != neighbor[word]
        }
        assert (
            len(changes) <= cap and set(changes.values()) <= {1} and not set(neighbor) - set(full)
        )


@pytest.mark.parametrize(("delta", "cap"), [(0.2, 4), (0.4, 1)])
def test_unique_words_are_released_with_probability_at_most_delta(delta, cap):
    """Each word is released with probability δ/cap, so at least one with 1 − (1 − δ/cap)^cap."""
    noise, num_trials = WordNoise(1.0, delta, cap), 2000
    texts = [" ".join(f"own{i}" for i in range(cap + 2))] + ["common"] * 5
    released = (
        release_word_counts(texts, min_df=1, noise=(noise, stream(s))) for s in range(num_trials)
    )
    passed = sum(any(word.startswith("own") for word in words) for words in released)
    expected = 1 - (1 - delta / cap) ** cap
    assert expected <= delta
    assert abs(passed / num_trials - expected) < 4 * (expected * (1 - expected) / num_trials) ** 0.5


def test_laplace_scale_is_sensitivity_over_epsilon():
    noise, texts = WordNoise(2.0, 1e-6, 10), ["every word here"] * 1000
    errors = [
        count - 1000
        for seed in range(400)
        for count in release_word_counts(texts, min_df=5, noise=(noise, stream(seed))).values()
    ]
    assert len(errors) == 1200
    assert abs(np.mean(np.abs(errors)) / 5 - 1) < 0.12 and abs(np.mean(errors)) < 0.8


def test_vocabulary_min_df_applies_when_above_the_dp_threshold():
    noise = WordNoise(100.0, 1e-6, 1)
    assert noise.threshold < 5
    assert release_word_counts(["a"] * 9, min_df=20, noise=(noise, stream(0))) == {}
    assert "a" in release_word_counts(["a"] * 9, min_df=5, noise=(noise, stream(0)))


def test_deployed_noise_depends_on_client_secret(tmp_path):
    one, two = (
        prepare_run(small_topics(tmp_path / name, topics={"vocabulary": VOCABULARY}), 0).client(0)
        for name in "ab"
    )
    simulated = released_counts(one)
    assert released_counts(two) == simulated
    first, again, other = (released_counts(folder, deployed=True) for folder in (one, one, two))
    assert first == again
    assert simulated != first != other != simulated


def test_noise_is_not_reused_on_neighboring_datasets(tmp_path):
    folder = prepare_run(small_topics(tmp_path, topics={"vocabulary": VOCABULARY}), 0).client(0)
    texts = read_rows(folder / "private.jsonl")["text"]
    errors = []
    for dataset in (texts, texts[:-1]):
        rows = [json.dumps({"text": text, "label": 0}) + "\n" for text in dataset]
        (folder / "private.jsonl").write_text("".join(rows), encoding="utf-8")
        exact = document_frequencies(dataset, 20)
        counts = released_counts(folder, deployed=True, teacher_dir=f"version-{len(errors)}")
        errors.append({w: count - exact[w] for w, count in counts.items()})
    both = set(errors[0]) & set(errors[1])
    assert len(both) > 50
    # Independent rounded noise of scale 0.5 often coincides, but reused noise always would.
    assert sum(errors[0][word] == errors[1][word] for word in both) < 0.7 * len(both)


@pytest.fixture(scope="module")
def private_run(tmp_path_factory) -> RunDirectory:
    """Run a scenario whose word counts use exactly each client's vocabulary budget."""
    out, privacy = tmp_path_factory.mktemp("runs"), {"vocabulary_epsilon": VOCABULARY["epsilon"]}
    scenario = small_topics(out, privacy=privacy, topics={"vocabulary": VOCABULARY})
    return run_scenario(scenario).seeds[0]


def test_ledgers_record_dp_guarantee_for_word_counts_only(private_run, capsys):
    server = read_ledger(private_run.root / "ledger.jsonl")
    clients = [e for p in private_run.clients.iterdir() for e in read_ledger(p / "ledger.jsonl")]
    for entries in (server, clients):
        words = [e for e in entries if "frequencies" in e["arrays"]]
        assert len(words) == 3
        for entry in words:
            assert (entry["mechanism"], entry["unit"]) == ("laplace-threshold", "document")
            assert (entry["epsilon_spent"], entry["delta"]) == (40.0, 1e-6)
            assert entry["epsilon_spent"] == 40.0 and entry["parameters"]["max_words_per_doc"] == 20
            assert entry["event"] == {
                "name": "laplace-threshold",
                "noise": 1 / 40,
                "count": 1,
                "delta": 1e-6,
            }
        rest = [e for e in entries if e["arrays"] and "frequencies" not in e["arrays"]]
        assert rest and all(e["epsilon_spent"] is None and e["event"] is None for e in rest)
        assert all(e["unit"] is None for e in rest)
    assert {guarantee.unit for guarantee in guarantees_by_client(server).values()} == {None}
    comparison = compare_ledgers(private_run.root)
    check_ledgers_match(comparison)
    assert [(t.guarantee.unit, t.partial_guarantee.epsilon) for t in comparison.totals] == [
        (None, 40.0)
    ] * 3
    print_ledger(comparison)
    assert capsys.readouterr().out.count("1e-06") == 3


def test_server_stores_dp_word_counts_above_the_release_threshold(private_run):
    threshold = WordNoise(**VOCABULARY).threshold
    for folder in private_run.clients.iterdir():
        counts = released_counts(folder)
        exact = document_frequencies(read_rows(folder / "private.jsonl")["text"], 20)
        assert min(counts.values()) >= round(threshold) > 5
        assert 0 < sum(counts[name] == exact[name] for name in counts) < len(counts)
        name = read_json(folder / "client.json")["name"]
        stored = read_arrays(private_run.transfer_predictions / name / "words.npz")
        assert stored["frequencies"].tolist() == list(counts.values())


def test_round_completes_without_clients_whose_budget_is_too_small(tmp_path):
    refused = {
        1: (PrivacyPolicy(vocabulary_epsilon=39.0), "BudgetError", "vocabulary_epsilon"),
        2: (PrivacyPolicy(vocabulary_epsilon=40.0, delta=1e-7), "BudgetError", "delta"),
        3: (PrivacyPolicy(epsilon=100.0), "PolicyError", "mechanism"),
    }
    clients = {"count": 5, "quorum": 2, "partition": {"by": "iid"}}
    scenario = small_topics(tmp_path, clients=clients, topics={"vocabulary": VOCABULARY})
    folder = prepare_run(scenario, 0)
    for client, (policy, _, _) in refused.items():
        write_policy(folder.client(client), policy)
    run_scenario(scenario)
    for client, (_, error, key) in refused.items():
        assert events(folder, error=error, key=key), client
        ledger = folder.client(client) / "ledger.jsonl"
        assert not ledger.is_file() or not [e for e in read_ledger(ledger) if e["arrays"]]
    assert set(read_json(folder.result)["baselines"]) == {"teacher/client-0", "teacher/client-4"}


def test_client_refuses_word_counts_without_noise_or_with_large_delta(tmp_path):
    noiseless = prepare_run(small_topics(tmp_path / "bare"), 0)
    write_policy(noiseless.client(0), PrivacyPolicy(vocabulary_epsilon=40.0))
    with raises(PolicyError, key="topics.vocabulary.epsilon"):
        released_counts(noiseless.client(0))
    loose = {"vocabulary": VOCABULARY | {"delta": 0.1}}
    folder = prepare_run(small_topics(tmp_path / "loose", topics=loose), 0)
    with raises(PolicyError, key="topics.vocabulary.delta"):
        released_counts(folder.client(0))


def test_public_vocabulary_strategy_releases_no_words(tmp_path):
    vocabulary = {"strategy": "public", "epsilon": 50, "max_size": 40}
    scenario = small_topics(
        tmp_path, topics={"vocabulary": vocabulary}, privacy={"vocabulary_epsilon": 1}
    )
    assert [w.code for w in make_plan(scenario).warnings] == ["document_queries"]
    folder = run_scenario(scenario).folder / "0"
    released = [read_arrays(file) for file in folder.glob("**/words.npz")]
    assert len(released) == 3 and not any(arrays["frequencies"].size for arrays in released)
    assert len(read_json(folder / "round-0.json")["vocabulary"]) == 40
    assert len(read_json(folder / "result.json")["warnings"]) == 1  # the same one


def test_privacy_costs_of_word_counts_add_up_and_resending_is_free():
    event = PrivacyEvent("laplace-threshold", 10.0, delta=1e-6)
    cost = PrivacyCost("laplace-threshold", {"epsilon": 0.1}, "document", event=event.to_dict())
    policy = PrivacyPolicy(vocabulary_epsilon=0.3, delta=3e-6)
    twice = word_release_cost(cost, [event], policy, repeated=False)
    assert twice.epsilon_spent == pytest.approx(0.2) and twice.delta == pytest.approx(2e-6)
    third = word_release_cost(cost, [replace(event, count=2)], policy, repeated=False)
    assert third.epsilon_spent == pytest.approx(0.3)
    for before in ([replace(event, count=3)], [event, event, event]):
        with raises(BudgetError, key="vocabulary_epsilon", value=0.3):
            word_release_cost(cost, before, policy, repeated=False)
        again = word_release_cost(cost, before, policy, repeated=True)
        assert again.event is None and again.epsilon_spent == pytest.approx(0.3)
    others = [PrivacyEvent("gaussian", 1.0, 5)]
    assert word_release_cost(cost, others, policy, repeated=False).epsilon_spent == pytest.approx(
        0.1
    )


def test_epsilon_of_noisy_word_counts_adds_to_that_of_gaussian_mechanism():
    word_releases, gaussian = (
        PrivacyEvent("laplace-threshold", 2.0, 2, delta=1e-6),
        PrivacyEvent("gaussian", 5.0, 3),
    )
    assert compute_epsilon([word_releases], 2e-6) == pytest.approx(1.0)
    both = compute_epsilon([word_releases, gaussian], 1e-5)
    assert both == pytest.approx(1.0 + compute_epsilon([gaussian], 8e-6))
    assert (
        compute_epsilon([word_releases, gaussian], 2e-6)
        == compute_epsilon([word_releases], 1e-6)
        == float("inf")
    )


def test_merged_policy_uses_smaller_vocabulary_epsilon():
    for client_limit, scenario_limit, cap in (
        (2.0, None, 2.0),
        (2.0, 3.0, 2.0),
        (2.0, 1.0, 1.0),
        (None, 1.0, 1.0),
    ):
        policies = (
            PrivacyPolicy(vocabulary_epsilon=client_limit),
            PrivacyPolicy(vocabulary_epsilon=scenario_limit),
        )
        assert merge_policies(*policies).vocabulary_epsilon == cap
