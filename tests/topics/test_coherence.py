"""Tests for NPMI and C_V coherence against gensim and a naive implementation."""

import json
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedkd.data.config import BaseReaderConfig
from fedkd.errors import DataError
from fedkd.topics.config import TopicsConfig
from fedkd.topics.data.corpus import load_corpus
from fedkd.topics.data.generated import _load_model
from fedkd.topics.metrics.coherence import C_V_WINDOW, NPMI_WINDOW, c_v, count_cooccurrences, npmi
from tests.errors import raises

METRICS = {"c_npmi": (npmi, NPMI_WINDOW), "c_v": (c_v, C_V_WINDOW)}
# Each topic's score by gensim 4.4.0's `CoherenceModel`, which has no wheel for our Python.
GENSIM = json.loads(Path(__file__).with_name("gensim_coherence.json").read_text())


def read(source: str, count: int | None = None) -> tuple[list[str], list[str]]:
    """Return the first documents of a preprocessed corpus, and their sorted words."""
    inputs = load_corpus(source, BaseReaderConfig(), TopicsConfig()).samples.inputs
    texts = [words for _, words in inputs][:count]
    return texts, sorted(set(" ".join(texts).split()))


def top_words(weights: np.ndarray, top: int = 10) -> np.ndarray:
    return np.argsort(-weights, axis=1, kind="stable")[:, :top]


def random_topics(counts: np.ndarray, topics: int, seed: int = 0, top: int = 10) -> np.ndarray:
    weights = np.random.default_rng(seed).random((topics, len(counts))) ** 3
    return top_words(weights * counts, top)


@pytest.mark.parametrize("name", ["c_npmi", "c_v"])
@pytest.mark.parametrize(
    ("corpus", "documents"), [("m10", 8355), ("20newsgroups", 1500), ("generated:topics", 2000)]
)
@pytest.mark.slow
def test_coherence_matches_gensim(
    request: pytest.FixtureRequest, corpus: str, documents: int, name: str
) -> None:
    if corpus != "generated:topics":
        folder: Path = request.getfixturevalue("real_data") / corpus
        if not (folder / "corpus.tsv").is_file():
            pytest.skip(f"{corpus} has no corpus.tsv")
    texts, vocabulary = read(corpus, documents)
    counts = Counter(" ".join(texts).split())
    topics = random_topics(np.array([counts[word] for word in vocabulary]), 12)
    metric, window = METRICS[name]
    actual = metric(count_cooccurrences(texts, vocabulary, window), topics)
    expected = np.array(GENSIM[f"{name} {corpus}"])
    np.testing.assert_allclose(actual.per_topic, expected, rtol=0, atol=1e-12)
    assert actual.mean == pytest.approx(expected.mean(), abs=1e-12)


@pytest.mark.parametrize("name", ["c_npmi", "c_v"])
@pytest.mark.parametrize("window", [3, 20])
def test_coherence_matches_gensim_with_repeated_words(name: str, window: int) -> None:
    rng = np.random.default_rng(5)
    vocabulary = [f"w{i}" for i in range(8)]
    texts = [" ".join(rng.choice([*vocabulary, "outside"], rng.integers(1, 60))) for _ in range(80)]
    topics = np.array([[0, 1, 2, 3], [7, 5, 3, 1]])
    metric = METRICS[name][0]
    expected = GENSIM[f"{name} window {window}"]
    actual = metric(count_cooccurrences(texts, vocabulary, window), topics).per_topic
    np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-12)


@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.lists(st.integers(0, 5), max_size=14), min_size=1, max_size=6), st.integers(2, 6)
)
def test_cooccurrence_matches_naive_count(documents: list[list[int]], window: int) -> None:
    texts = [" ".join("abcdex"[word] for word in row) for row in documents]  # x: out of vocabulary
    counts, windows = np.zeros((6, 6)), 0
    for row in documents:
        present = set(row[:window])
        for first in range(max(1, len(row) - window + 1)):
            if first:  # gensim drops a word as soon as any occurrence of it exits the window.
                present = present - {row[first - 1]} | {row[first + window - 1]}
            counts[np.ix_(sorted(present), sorted(present))] += 1
            windows += 1
    cooccurrence = count_cooccurrences(texts, list("abcde"), window)
    np.testing.assert_array_equal(cooccurrence.counts, counts[:5, :5])
    assert cooccurrence.num_windows == windows


def test_coherence_is_invariant_to_word_and_topic_order() -> None:
    texts, vocabulary = read("generated:topics")
    topics = random_topics(np.ones(220), 6)
    cooccurrence = count_cooccurrences(texts, vocabulary, 10)
    order = np.random.default_rng(1).permutation(220)
    permuted = count_cooccurrences(texts, [vocabulary[i] for i in order], 10)
    renumbered = np.argsort(order)[topics][::-1]
    for metric in (npmi, c_v):
        np.testing.assert_allclose(
            metric(permuted, renumbered).per_topic,
            metric(cooccurrence, topics).per_topic[::-1],
            atol=1e-12,
        )


def test_true_topics_are_more_coherent_than_random_ones() -> None:
    texts, vocabulary = read("generated:topics")
    true, chance = top_words(_load_model()[1]), random_topics(np.ones(220), 10)
    for metric, window in METRICS.values():
        cooccurrence = count_cooccurrences(texts, vocabulary, window)
        assert metric(cooccurrence, true).mean > metric(cooccurrence, chance).mean + 0.1


def test_coherence_ignores_words_absent_from_corpus() -> None:
    texts, vocabulary = ["a b c", "b c", "a d"], ["a", "b", "c", "d", "e", "f"]
    cooccurrence = count_cooccurrences(texts, vocabulary, 10)
    padded = npmi(cooccurrence, np.array([[0, 1, 2, 4]]))
    short = npmi(cooccurrence, np.array([[0, 1, 2]]))
    np.testing.assert_allclose(padded.per_topic, short.per_topic, rtol=0, atol=1e-15)
    partial = npmi(cooccurrence, np.array([[0, 4, 5], [0, 1, 4]]))
    assert np.isnan(partial.per_topic[0])
    assert partial.mean == partial.per_topic[1]
    assert np.isnan(c_v(cooccurrence, np.array([[3, 4, 5]])).mean)


def test_cooccurrence_counting_rejects_invalid_arguments() -> None:
    with raises(DataError, key="window_size"):
        count_cooccurrences(["a b"], ["a"], 1)
    with raises(DataError, key="texts"):
        count_cooccurrences([], ["a"], 10)
