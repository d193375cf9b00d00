"""Tests for aggregating the predictions of topic teachers."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from fedkd.losses import gaussian_w2
from fedkd.topics.alignment import TopicAggregator
from tests.oracles import gaussian_barycenter
from tests.topics.synthetic import NUM_TOPICS, VOCAB_SIZE, make_teacher_outputs


def w2(*arrays):
    return gaussian_w2(*(torch.from_numpy(x) for x in arrays)).numpy()


def test_diagonal_w2_matches_full_covariance_formula():
    for seed in range(20):
        rng = np.random.default_rng(seed)
        m, n = rng.standard_normal((2, 5))
        s, t = rng.uniform(0.1, 2, (2, 5))
        a, b = np.diag(s**2), np.diag(t**2)
        values, vectors = np.linalg.eigh(np.sqrt(a) @ b @ np.sqrt(a))
        root = vectors @ np.diag(np.sqrt(np.maximum(values, 0))) @ vectors.T
        full = ((m - n) ** 2).sum() + np.trace(a + b - 2 * root)
        assert float(w2(m, s, n, t)) == pytest.approx(full, rel=1e-12, abs=1e-12)


def test_weighted_teacher_losses_equal_consensus_loss_plus_constant():
    count, teachers = 60, [make_teacher_outputs(seed) for seed in range(4)]
    rng = np.random.default_rng(9)
    weights = rng.uniform(0.1, 2, 4)
    aggregator = TopicAggregator(count, VOCAB_SIZE, NUM_TOPICS)
    for weight, (mean, std, words) in zip(weights, teachers, strict=True):
        aggregator.add(weight, words, mean, std)
    consensus = aggregator.consensus()
    fractions = weights / weights.sum(axis=0)
    student = rng.standard_normal((count, NUM_TOPICS)), rng.uniform(0.5, 1, (count, NUM_TOPICS))
    log_probs = np.log(rng.dirichlet(np.ones(VOCAB_SIZE), count))
    pairs = list(zip(fractions, teachers, strict=True))
    separate = sum(fraction * w2(mean, std, *student) for fraction, (mean, std, _) in pairs)
    aggregated = w2(consensus.mean, consensus.std, *student)
    constant = sum(
        fraction * w2(m, s, consensus.mean, consensus.std) for fraction, (m, s, _) in pairs
    )
    np.testing.assert_allclose(separate, aggregated + constant, rtol=1e-12)
    separate = sum(-fraction * (q * log_probs).sum(axis=1) for fraction, (_, _, q) in pairs)
    np.testing.assert_allclose(
        separate, -(consensus.word_probs * log_probs).sum(axis=1), rtol=1e-12
    )
    means, stds = (
        torch.from_numpy(np.stack([teacher[i] for teacher in teachers], axis=1)) for i in (0, 1)
    )
    mean, std = gaussian_barycenter(means, stds, torch.from_numpy(np.tile(fractions, (count, 1))))
    np.testing.assert_allclose(consensus.mean, mean.numpy(), rtol=0, atol=1e-12)
    np.testing.assert_allclose(consensus.std, std.numpy(), rtol=0, atol=1e-12)


def test_weighted_mean_of_stds_is_barycenter_fixed_point():
    """s² = Σ w √(s σ_n² s) for the standard deviations: Álvarez-Esteban et al. 2016."""
    rng = np.random.default_rng(0)
    stds, weights = rng.uniform(0.1, 3, (5, 7)), rng.dirichlet(np.ones(5))
    s = np.ones(7)
    for _ in range(200):
        s = (weights[:, None] * np.sqrt(s * stds**2 * s)).sum(axis=0) / s
    np.testing.assert_allclose(s, (weights[:, None] * stds).sum(axis=0), rtol=0, atol=1e-12)
