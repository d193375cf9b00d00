"""The sum of the losses to many teachers is the loss to their aggregate."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from fedkd.errors import QuorumError
from fedkd.topics.aggregation import TopicAggregator, document_weights
from fedkd.topics.loss import gaussian_w2
from tests.oracles import gaussian_barycenter
from tests.topics.small_topics import TOPICS, WORDS, answers, documents


def w2(*arrays):
    return gaussian_w2(*(torch.from_numpy(x) for x in arrays)).numpy()


def test_closed_form_w2_is_the_full_covariance_formula():
    for seed in range(20):
        draw = np.random.default_rng(seed)
        m, n = draw.standard_normal((2, 5))
        s, t = draw.uniform(0.1, 2, (2, 5))
        a, b = np.diag(s**2), np.diag(t**2)
        values, vectors = np.linalg.eigh(np.sqrt(a) @ b @ np.sqrt(a))
        root = vectors @ np.diag(np.sqrt(np.maximum(values, 0))) @ vectors.T
        full = ((m - n) ** 2).sum() + np.trace(a + b - 2 * root)
        assert float(w2(m, s, n, t)) == pytest.approx(full, rel=1e-12, abs=1e-12)


def test_sum_of_losses_is_the_loss_to_the_aggregate():
    count, teachers = 60, [answers(seed) for seed in range(4)]
    draw = np.random.default_rng(9)
    weights = draw.uniform(0.1, 2, (4, count))
    aggregator = TopicAggregator(count, WORDS, TOPICS)
    for weight, (mean, std, words) in zip(weights, teachers, strict=True):
        aggregator.add(weight, words, mean, std)
    consensus = aggregator.consensus()
    shares = weights / weights.sum(axis=0)
    student = draw.standard_normal((count, TOPICS)), draw.uniform(0.5, 1, (count, TOPICS))
    logs = np.log(draw.dirichlet(np.ones(WORDS), count))
    pairs = list(zip(shares, teachers, strict=True))
    separate = sum(share * w2(mean, std, *student) for share, (mean, std, _) in pairs)
    together = w2(consensus.mean, consensus.std, *student)
    constant = sum(share * w2(m, s, consensus.mean, consensus.std) for share, (m, s, _) in pairs)
    np.testing.assert_allclose(separate, together + constant, rtol=1e-12)
    separate = sum(-share * (q * logs).sum(axis=1) for share, (_, _, q) in pairs)
    np.testing.assert_allclose(separate, -(consensus.word_probs * logs).sum(axis=1), rtol=1e-12)
    means, stds = (
        torch.from_numpy(np.stack([teacher[i] for teacher in teachers], axis=1)) for i in (0, 1)
    )
    mean, std = gaussian_barycenter(means, stds, torch.from_numpy(shares.T.copy()))
    np.testing.assert_allclose(consensus.mean, mean.numpy(), rtol=0, atol=1e-12)
    np.testing.assert_allclose(consensus.std, std.numpy(), rtol=0, atol=1e-12)


def test_weighted_deviations_are_the_barycenters_fixed_point():
    """s² = Σ w √(s σ_n² s) for the standard deviations: Álvarez-Esteban et al. 2016."""
    draw = np.random.default_rng(0)
    stds, weights = draw.uniform(0.1, 3, (5, 7)), draw.dirichlet(np.ones(5))
    s = np.ones(7)
    for _ in range(200):
        s = (weights[:, None] * np.sqrt(s * stds**2 * s)).sum(axis=0) / s
    np.testing.assert_allclose(s, (weights[:, None] * stds).sum(axis=0), rtol=0, atol=1e-12)


def test_each_kind_of_weight_prefers_what_it_names():
    data = documents(60)
    _, _, words = answers(0)
    assert set(document_weights("uniform", words, data.bags, size=7)) == {1.0}
    assert set(document_weights("size", words, data.bags, size=7)) == {7.0}
    bland = np.repeat(words.mean(axis=0, keepdims=True), 60, axis=0)
    true = data.bags.toarray() + 1e-3
    true /= true.sum(axis=1, keepdims=True)
    likely, less = (document_weights("likelihood", q, data.bags, size=1) for q in (true, bland))
    assert (likely > less).all()


def test_a_document_that_nobody_answered_for_is_an_error():
    aggregator = TopicAggregator(2, 2)
    aggregator.add(np.array([1.0, 0.0]), np.full((2, 2), 0.5))
    with pytest.raises(QuorumError, match="documents without an answer=1"):
        aggregator.consensus()
