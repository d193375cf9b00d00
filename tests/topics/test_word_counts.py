"""Word counts under a guarantee: sensitivity, threshold, secret noise, ledger and cap."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from clients.client import Client, load_client
from clients.gate import word_release_cost
from clients.topics.client import load_topic_client
from fedkd._utils.files import read_arrays, read_json, read_rows
from fedkd.errors import BudgetError, PolicyError
from fedkd.experiment.prepare import prepare_run
from fedkd.experiment.runner import run_scenario
from fedkd.privacy.accountant import PrivacyEvent, epsilon_pld, epsilon_rdp
from fedkd.privacy.guarantee import guarantees_by_client
from fedkd.privacy.keystream import NoiseKey
from fedkd.privacy.ledger import read_ledger
from fedkd.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.privacy.policy import merge_policies, write_policy
from fedkd.protocol.release import PrivacyCost, fingerprint
from fedkd.report.terminal.ledger import print_ledger
from fedkd.run_directory import RunDirectory
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.task import make_plan
from fedkd.topics.protocol.vocabulary import (
    WordNoise,
    document_frequencies,
    release_word_counts,
    unpack_words,
)
from tests.topics.small_run import small_topics

VOCABULARY = {"epsilon": 40.0, "delta": 1e-6, "max_words_per_doc": 20}


def stream(seed: int):
    return NoiseKey(seed, "a", b"").stream("vocabulary", "")


def texts_of(seed: int, count: int = 30) -> list[str]:
    draw = np.random.default_rng(seed)
    return [
        " ".join(f"w{i}" for i in draw.zipf(1.3, draw.integers(0, 15)) % 40) for _ in range(count)
    ]


def released_counts(folder: Path, **config: object) -> dict[str, int]:
    """Return the word counts of a simulated client, or of one with another configuration."""
    client = load_client(folder)
    client = Client(folder, replace(client.config, **config))
    fields = {"transfer_id": fingerprint(client.public_texts("transfer"))}
    arrays = load_topic_client(client).release_word_counts(fields).arrays
    return dict(zip(unpack_words(arrays["words"]), arrays["frequencies"].tolist(), strict=True))


def test_without_noise_rare_words_stay_at_home_and_counts_are_exact():
    texts = texts_of(0)
    counts = document_frequencies(texts)
    common = {word: counts[word] for word in sorted(counts) if counts[word] >= 3}
    assert release_word_counts(texts, min_df=3) == common
    assert set(common) < set(counts)


@pytest.mark.parametrize("cap", [1, 3, 50])
def test_a_document_changes_at_most_cap_counts_by_one(cap):
    texts = texts_of(1)
    whole = document_frequencies(texts, cap)
    for row in range(len(texts)):
        less = document_frequencies(texts[:row] + texts[row + 1 :], cap)
        changes = {word: whole[word] - less[word] for word in whole if whole[word] != less[word]}
        assert len(changes) <= cap and set(changes.values()) <= {1} and not set(less) - set(whole)


@pytest.mark.parametrize(("delta", "cap"), [(0.2, 4), (0.4, 1)])
def test_words_of_one_document_leave_with_delta_at_most(delta, cap):
    """Each of its words passes with δ/cap, so any of them with 1 − (1 − δ/cap)^cap."""
    noise, tries = WordNoise(1.0, delta, cap), 2000
    texts = [" ".join(f"own{i}" for i in range(cap + 2))] + ["common"] * 5
    released = (
        release_word_counts(texts, min_df=1, noise=(noise, stream(s))) for s in range(tries)
    )
    passed = sum(any(word.startswith("own") for word in words) for words in released)
    chance = 1 - (1 - delta / cap) ** cap
    assert chance <= delta
    assert abs(passed / tries - chance) < 4 * (chance * (1 - chance) / tries) ** 0.5


def test_released_counts_have_laplace_noise_of_cap_over_epsilon():
    noise, texts = WordNoise(2.0, 1e-6, 10), ["every word here"] * 1000
    errors = [
        count - 1000
        for seed in range(400)
        for count in release_word_counts(texts, min_df=5, noise=(noise, stream(seed))).values()
    ]
    assert len(errors) == 1200
    assert abs(np.mean(np.abs(errors)) / 5 - 1) < 0.12 and abs(np.mean(errors)) < 0.8


def test_a_larger_anonymous_count_holds_with_noise_too():
    noise = WordNoise(100.0, 1e-6, 1)
    assert noise.threshold < 5
    assert release_word_counts(["a"] * 9, min_df=20, noise=(noise, stream(0))) == {}
    assert "a" in release_word_counts(["a"] * 9, min_df=5, noise=(noise, stream(0)))


def test_a_deployed_client_s_secret_makes_the_noise(tmp_path):
    one, two = (
        prepare_run(small_topics(tmp_path / name, topics={"vocabulary": VOCABULARY}), 0).client(0)
        for name in "ab"
    )
    simulated = released_counts(one)
    assert released_counts(two) == simulated
    first, again, other = (released_counts(folder, deployed=True) for folder in (one, one, two))
    assert first == again
    assert simulated != first != other != simulated


def test_other_documents_never_meet_the_same_noise(tmp_path):
    folder = prepare_run(small_topics(tmp_path, topics={"vocabulary": VOCABULARY}), 0).client(0)
    texts = read_rows(folder / "private.jsonl")["text"]
    errors = []
    for kept in (texts, texts[:-1]):
        rows = [json.dumps({"text": text, "label": 0}) + "\n" for text in kept]
        (folder / "private.jsonl").write_text("".join(rows), encoding="utf-8")
        exact = document_frequencies(kept, 20)
        errors.append({w: count - exact[w] for w, count in released_counts(folder).items()})
    both = set(errors[0]) & set(errors[1])
    assert len(both) > 50
    # Rounded noise of scale 0.5 is often alike; the same noise would always be.
    assert sum(errors[0][word] == errors[1][word] for word in both) < 0.7 * len(both)


@pytest.fixture(scope="module")
def finished(tmp_path_factory) -> RunDirectory:
    """A run in which every client's cap is exactly what its words cost."""
    out, privacy = tmp_path_factory.mktemp("runs"), {"vocabulary_epsilon": VOCABULARY["epsilon"]}
    scenario = small_topics(out, privacy=privacy, topics={"vocabulary": VOCABULARY})
    return run_scenario(scenario).seeds[0]


def test_both_ledgers_say_what_the_words_cost_and_that_the_rest_is_not_covered(finished, capsys):
    server = read_ledger(finished.root / "ledger.jsonl")
    clients = [e for p in finished.clients.iterdir() for e in read_ledger(p / "ledger.jsonl")]
    for entries in (server, clients):
        words = [e for e in entries if "frequencies" in e["arrays"]]
        assert len(words) == 3
        for entry in words:
            assert (entry["mechanism"], entry["unit"]) == ("laplace-threshold", "document")
            assert (entry["epsilon_rdp"], entry["delta"]) == (40.0, 1e-6)
            assert entry["epsilon_spent"] == 40.0 and entry["parameters"]["max_words_per_doc"] == 20
            assert entry["event"] == {
                "name": "laplace-threshold",
                "noise": 1 / 40,
                "count": 1,
                "delta": 1e-6,
            }
            assert "the words told alone" in entry["description"]
        rest = [e for e in entries if e["arrays"] and "frequencies" not in e["arrays"]]
        assert rest and all(e["epsilon_rdp"] is None and e["event"] is None for e in rest)
        assert all("no guarantee" in e["description"] for e in rest)
    assert {promise.unit for promise in guarantees_by_client(server).values()} == {None}
    comparison = compare_ledgers(finished.root)
    check_ledgers_match(comparison)
    print_ledger(comparison)
    printed = capsys.readouterr().out
    assert printed.count("no guarantee: epsilon 40 at delta 1e-06 per document covers a part") == 3


def test_the_server_stores_the_noisy_counts_above_the_threshold(finished):
    threshold = WordNoise(**VOCABULARY).threshold
    for folder in finished.clients.iterdir():
        counts = released_counts(folder)
        exact = document_frequencies(read_rows(folder / "private.jsonl")["text"], 20)
        assert min(counts.values()) >= round(threshold) > 5
        assert 0 < sum(counts[name] == exact[name] for name in counts) < len(counts)
        name = read_json(folder / "client.json")["name"]
        stored = read_arrays(finished.transfer_predictions / name / "words.npz")
        assert stored["frequencies"].tolist() == list(counts.values())


def test_clients_whose_caps_are_below_are_left_out_and_the_round_goes_on(tmp_path):
    refused = {
        1: (PrivacyPolicy(vocabulary_epsilon=39.0), "BudgetError", "client's cap of 39"),
        2: (
            PrivacyPolicy(vocabulary_epsilon=40.0, delta=1e-7),
            "BudgetError",
            "all released words",
        ),
        3: (PrivacyPolicy(epsilon=100.0), "PolicyError", "vocabulary_epsilon"),
    }
    clients = {"count": 5, "quorum": 2, "partition": {"by": "iid"}}
    scenario = small_topics(tmp_path, clients=clients, topics={"vocabulary": VOCABULARY})
    folder = prepare_run(scenario, 0)
    for client, (policy, _, _) in refused.items():
        write_policy(folder.client(client), policy)
    run_scenario(scenario)
    reasons = [e["reason"] for e in folder.records("events") if "reason" in e]
    for client, (_, error, reason) in refused.items():
        assert any(error in text and reason in text for text in reasons), reasons
        ledger = folder.client(client) / "ledger.jsonl"
        assert not ledger.is_file() or not [e for e in read_ledger(ledger) if e["arrays"]]
    assert set(read_json(folder.result)["baselines"]) == {"teacher/client-0", "teacher/client-4"}


def test_a_cap_on_words_needs_noise_and_a_small_delta(tmp_path):
    bare = prepare_run(small_topics(tmp_path / "bare"), 0)
    write_policy(bare.client(0), PrivacyPolicy(vocabulary_epsilon=40.0))
    with pytest.raises(PolicyError, match="under the client's vocabulary_epsilon=40"):
        released_counts(bare.client(0))
    loose = {"vocabulary": VOCABULARY | {"delta": 0.1}}
    folder = prepare_run(small_topics(tmp_path / "loose", topics=loose), 0)
    with pytest.raises(PolicyError, match="1 / documents"):
        released_counts(folder.client(0))


def test_clients_tell_no_words_where_those_of_public_documents_count(tmp_path):
    vocabulary = {"strategy": "public", "epsilon": 50, "max_size": 40}
    scenario = small_topics(
        tmp_path, topics={"vocabulary": vocabulary}, privacy={"vocabulary_epsilon": 1}
    )
    assert "clients tell no words" in str(make_plan(scenario))
    folder = run_scenario(scenario).folder / "0"
    told = [read_arrays(file) for file in folder.glob("**/words.npz")]
    assert len(told) == 3 and not any(arrays["frequencies"].size for arrays in told)
    assert len(read_json(folder / "round-0.json")["vocabulary"]) == 40
    assert not read_json(folder / "result.json")["warnings"]


def test_lists_add_up_and_a_repeated_one_costs_nothing():
    event = PrivacyEvent("laplace-threshold", 10.0, delta=1e-6)
    cost = PrivacyCost("laplace-threshold", {"epsilon": 0.1}, "document", event=event.to_dict())
    policy = PrivacyPolicy(vocabulary_epsilon=0.3, delta=3e-6)
    twice = word_release_cost(cost, [event], policy, repeated=False)
    assert twice.epsilon_rdp == pytest.approx(0.2) and twice.delta == pytest.approx(2e-6)
    third = word_release_cost(cost, [replace(event, count=2)], policy, repeated=False)
    assert third.epsilon_rdp == pytest.approx(0.3)
    for before in ([replace(event, count=3)], [event, event, event]):
        with pytest.raises(BudgetError, match=r"cap of 0\.3"):
            word_release_cost(cost, before, policy, repeated=False)
        again = word_release_cost(cost, before, policy, repeated=True)
        assert again.event is None and again.epsilon_rdp == pytest.approx(0.3)
    others = [PrivacyEvent("gaussian", 1.0, 5)]
    assert word_release_cost(cost, others, policy, repeated=False).epsilon_rdp == pytest.approx(0.1)


def test_lists_compose_with_other_releases_by_addition():
    lists, gaussian = (
        PrivacyEvent("laplace-threshold", 2.0, 2, delta=1e-6),
        PrivacyEvent("gaussian", 5.0, 3),
    )
    for account in (epsilon_rdp, epsilon_pld):
        assert account([lists], 2e-6) == pytest.approx(1.0)
        both = account([lists, gaussian], 1e-5)
        assert both == pytest.approx(1.0 + account([gaussian], 8e-6))
    assert epsilon_rdp([lists, gaussian], 2e-6) == epsilon_rdp([lists], 1e-6) == float("inf")
    assert epsilon_pld([lists, gaussian], 2e-6) is None


def test_a_scenario_can_only_lower_the_cap_on_words():
    for own, asked, cap in ((2.0, None, 2.0), (2.0, 3.0, 2.0), (2.0, 1.0, 1.0), (None, 1.0, 1.0)):
        policies = PrivacyPolicy(vocabulary_epsilon=own), PrivacyPolicy(vocabulary_epsilon=asked)
        assert merge_policies(*policies).vocabulary_epsilon == cap
