"""Tests for topic diversity, perplexity, recovery and downstream accuracy."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.sparse import csr_array

from fedkd.errors import DataError
from fedkd.topics.data.corpus import load_corpus
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.metrics.diversity import diversity, irbo, top_words
from fedkd.topics.metrics.perplexity import perplexity
from fedkd.topics.metrics.quality import downstream_accuracy
from fedkd.topics.model.inference import held_out_likelihood
from tests.errors import raises


def test_top_words_are_sorted_with_ties_broken_by_index() -> None:
    assert top_words(np.array([[0.1, 0.5, 0.2, 0.5]]), 3).tolist() == [[1, 3, 2]]
    with raises(DataError, key="topics.shape"):
        top_words(np.ones((2, 4)), 5)


def test_diversity_is_fraction_of_unique_top_words() -> None:
    disjoint = np.arange(40).reshape(4, 10)
    assert diversity(disjoint) == 1
    assert diversity(np.tile(disjoint[0], (4, 1))) == 1 / 4


def rank_biased_overlap(one: list[int], other: list[int], p: float) -> float:
    """Compute rank-biased overlap as in Webber et al. (2010), eq. 32."""
    depth = len(one)
    shared = [len(set(one[:d]) & set(other[:d])) for d in range(1, depth + 1)]
    total = sum(x / d * p**d for d, x in enumerate(shared, start=1))
    return shared[-1] / depth * p**depth + (1 - p) / p * total


def test_irbo_is_one_minus_the_mean_rank_biased_overlap() -> None:
    rng = np.random.default_rng(0)
    topics = np.array([rng.permutation(18)[:10] for _ in range(7)])
    pairs = [(i, j) for i in range(7) for j in range(i)]
    for p in (0.5, 0.9):
        expected = 1 - np.mean(
            [rank_biased_overlap(topics[i].tolist(), topics[j].tolist(), p) for i, j in pairs]
        )
        assert irbo(topics, p=p) == pytest.approx(expected, abs=1e-12)
    assert irbo(topics[::-1]) == pytest.approx(irbo(topics), abs=1e-12)


def test_irbo_is_one_for_disjoint_and_zero_for_equal_lists() -> None:
    disjoint = np.arange(30).reshape(3, 10)
    assert irbo(disjoint) == pytest.approx(1, abs=1e-12)
    assert irbo(np.tile(disjoint[0], (3, 1))) == pytest.approx(0, abs=1e-12)
    swapped = np.array([disjoint[0], [1, 0, *range(2, 10)], [*range(8), 9, 8]])
    assert irbo(swapped[[0, 1]]) > irbo(swapped[[0, 2]]) > 0


def test_perplexity_of_uniform_model_equals_vocab_size() -> None:
    assert perplexity(50 * np.log(1 / 220), 50) == pytest.approx(220)
    assert perplexity(0.0, 3) == 1
    for total, words in ((-1.0, 0), (1.0, 5), (float("nan"), 5)):
        with raises(DataError, code="undefined_perplexity"):
            perplexity(total, words)


def test_sparse_log_likelihoods_match_dense_computation() -> None:
    rng = np.random.default_rng(0)
    words, counts = rng.dirichlet(np.ones(6), 4), rng.integers(0, 3, (4, 6)).astype(np.float32)
    expected = (counts * np.log(0.99 * words + 0.01 / 6)).sum(axis=1)
    likelihood = held_out_likelihood(words, csr_array(counts))
    np.testing.assert_allclose(likelihood.log_likelihood, expected, rtol=1e-12)


def test_downstream_accuracy_is_high_only_for_informative_proportions() -> None:
    corpus = load_corpus("generated:topics")
    assert corpus.labels is not None
    assert corpus.topics is not None
    theta = Vocabulary(corpus.vocabulary).to_bow(corpus.texts) @ corpus.topics.T
    theta = theta / theta.sum(axis=1, keepdims=True)
    assert downstream_accuracy(theta, corpus.labels, corpus.splits) > 0.95
    shuffled = np.random.default_rng(0).permutation(theta)
    assert downstream_accuracy(shuffled, corpus.labels, corpus.splits) < 0.35
    single_class = corpus.labels.copy()
    single_class[(corpus.splits == "train") & (corpus.labels > 0)] = -1
    with raises(DataError, key="labels"):
        downstream_accuracy(theta, single_class, corpus.splits)
