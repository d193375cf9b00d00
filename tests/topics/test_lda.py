"""Tests for the LDA baseline."""

from __future__ import annotations

import numpy as np
from scipy import sparse
from scipy.optimize import linear_sum_assignment

from fedkd.errors import ModelError
from fedkd.students.topics.topic_scores import downstream_accuracy
from fedkd.topics.data.corpus import load_corpus
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.model.inference import held_out_likelihood
from fedkd.topics.model.lda import fit_lda, fold_in
from tests.errors import raises


def test_lda_is_deterministic_and_recovers_true_topics() -> None:
    corpus = load_corpus("generated:topics")
    assert corpus.labels is not None and corpus.topics is not None
    bags, train = Vocabulary(corpus.vocabulary).to_bow(corpus.texts), corpus.splits == "train"
    first, second = (fit_lda(bags[train], 10, seed=3, iterations=150) for _ in range(2))
    np.testing.assert_array_equal(first.topics, second.topics)
    np.testing.assert_allclose(first.topics.sum(axis=1), 1, atol=1e-12)
    overlap = np.minimum(first.topics[:, None], corpus.topics).sum(axis=2)
    assert overlap[linear_sum_assignment(overlap, maximize=True)].mean() > 0.7
    theta = fold_in(bags, first.topics, first.alpha)
    fitted, chance = (
        held_out_likelihood(proportions @ first.topics, bags).perplexity(~train)
        for proportions in (theta, np.full_like(theta, 0.1))
    )
    assert 1 < fitted < chance < 230
    assert downstream_accuracy(theta, corpus.labels, corpus.splits) > 0.8


def test_lda_gives_unseen_words_small_positive_probability() -> None:
    counts = np.zeros((6, 5), np.float32)
    counts[[0, 1, 2], 0], counts[[3, 4], 1], counts[:5, 2] = 4, 4, 1
    fitted = fit_lda(sparse.csr_array(counts), 2, seed=0, iterations=50)
    assert (fitted.topics > 0).all()
    assert fitted.topics[:, 3:].max() < fitted.topics[:, :3].max() / 10


def test_lda_infers_topic_proportions_independently_per_document() -> None:
    topics = np.array([[0.5, 0.5, 0, 0], [0, 0, 0.5, 0.5]])
    counts = sparse.csr_array(np.array([[30, 30, 20, 20], [9, 1, 0, 0], [0, 0, 0, 0]], np.float32))
    theta = fold_in(counts, topics, np.full(2, 0.1))
    np.testing.assert_allclose(theta[0], [0.6, 0.4], atol=0.01)
    assert theta[1, 0] > 0.98
    np.testing.assert_allclose(theta[2], 0.5)
    np.testing.assert_allclose(fold_in(counts[[1]], topics, np.full(2, 0.1))[0], theta[1])


def test_lda_rejects_invalid_inputs() -> None:
    bags = sparse.csr_array(np.eye(3, 6, dtype=np.float32))
    for counts, num_topics in ((bags, 1), (bags, 4), (sparse.csr_array(np.ones((8, 6))), 7)):
        with raises(ModelError, key="num_topics", value=num_topics):
            fit_lda(counts, num_topics, seed=0)
