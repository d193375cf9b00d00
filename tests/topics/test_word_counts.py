"""Tests for the word counts that clients release for a topic model's vocabulary."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from clients.client import load_client
from clients.teachers.topic_client import load_topic_client
from fedkd._utils.files import read_arrays, read_json, write_json
from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.errors import DataError
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.topic_encoding import unpack_words
from fedkd.federation.protocol.word_counts import document_frequencies, release_word_counts
from fedkd.federation.run_directory import RunDirectory
from tests.errors import events, raises
from tests.topics.small_run import small_topics


def random_texts(seed: int, count: int = 30) -> list[str]:
    rng = np.random.default_rng(seed)
    return [
        " ".join(f"w{i}" for i in rng.zipf(1.3, rng.integers(0, 15)) % 40) for _ in range(count)
    ]


def released_counts(folder: Path) -> dict[str, int]:
    """Return the word counts that a client releases."""
    client = load_client(folder)
    arrays = load_topic_client(client).count_words()
    return dict(zip(unpack_words(arrays["words"]), arrays["frequencies"].tolist(), strict=True))


def test_word_counts_are_exact_above_min_df():
    texts = random_texts(0)
    counts = document_frequencies(texts)
    common = {word: counts[word] for word in sorted(counts) if counts[word] >= 3}
    assert release_word_counts(texts, min_df=3) == common
    assert set(common) < set(counts)


@pytest.fixture(scope="module")
def run(tmp_path_factory) -> RunDirectory:
    """Run a scenario with three clients, of which the last one requires DP."""
    clients = {"count": 3, "quorum": 2, "partition": {"by": "iid"}}
    scenario = small_topics(tmp_path_factory.mktemp("runs"), clients=clients)
    write_policy(prepare_run(scenario, 0).client(2), PrivacyPolicy(epsilon=100.0))
    return run_scenario(scenario).seeds[0]


def test_ledgers_match_and_record_no_guarantee(run):
    entries = read_ledger(run.root / "ledger.jsonl")
    assert sum("frequencies" in entry["arrays"] for entry in entries) == 2
    assert {(e["unit"], e["epsilon_spent"], e["event"]) for e in entries} == {(None, None, None)}
    check_ledgers_match(compare_ledgers(run.root))


def test_server_stores_word_counts_above_the_release_threshold(run):
    for index in (0, 1):
        counts = released_counts(run.client(index))
        assert min(counts.values()) >= 5
        stored = read_arrays(run.transfer_predictions / f"client-{index}" / "words.npz")
        assert stored["frequencies"].tolist() == list(counts.values())


def test_round_completes_without_a_client_that_requires_dp(run):
    assert events(run, error="PolicyError", key="mechanism")
    ledger = run.client(2) / "ledger.jsonl"
    assert not ledger.is_file() or not [e for e in read_ledger(ledger) if e["arrays"]]
    assert set(read_json(run.result)["baselines"]) == {"teacher/client-0", "teacher/client-1"}


def test_run_that_was_approved_with_noisy_counts_sends_no_exact_ones(tmp_path):
    folder = prepare_run(small_topics(tmp_path), 0).client(0)
    config = read_json(folder / "topics.json")
    config["vocabulary"]["epsilon"] = 1.0
    write_json(folder / "topics.json", config)
    with raises(DataError, key="client"):
        released_counts(folder)


def test_public_vocabulary_strategy_releases_no_words(tmp_path):
    vocabulary = {"strategy": "public", "max_size": 40}
    scenario = small_topics(tmp_path, topics={"vocabulary": vocabulary})
    assert [w.code for w in make_plan(scenario).warnings] == ["document_queries"]
    folder = run_scenario(scenario).folder / "0"
    released = [read_arrays(file) for file in folder.glob("**/words.npz")]
    assert len(released) == 3 and not any(arrays["frequencies"].size for arrays in released)
    assert len(read_json(folder / "round-0.json")["vocabulary"]) == 40
    assert len(read_json(folder / "result.json")["warnings"]) == 1  # the same one


def test_epsilon_of_old_noisy_word_counts_adds_to_that_of_gaussian_mechanism():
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
