"""Tests for topic diversity, perplexity, recovery and downstream accuracy."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.sparse import csr_array

from fedkd.errors import DataError
from fedkd.students.topics.topic_scores import downstream_accuracy
from fedkd.topics.data.corpus import load_corpus
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.metrics.diversity import diversity, top_words
from fedkd.topics.model.inference import held_out_likelihood, perplexity
from tests.errors import raises


def test_top_words_are_sorted_with_ties_broken_by_index() -> None:
    assert top_words(np.array([[0.1, 0.5, 0.2, 0.5]]), 3).tolist() == [[1, 3, 2]]
    with raises(DataError, key="topics.shape"):
        top_words(np.ones((2, 4)), 5)


def test_diversity_is_fraction_of_unique_top_words() -> None:
    disjoint = np.arange(40).reshape(4, 10)
    assert diversity(disjoint) == 1
    assert diversity(np.tile(disjoint[0], (4, 1))) == 1 / 4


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
