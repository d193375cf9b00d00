"""Tests for aligning topics across clients."""

from __future__ import annotations

import numpy as np
import ot
import pytest

from fedkd.topics.alignment import (
    TopicAggregator,
    TopicFeatures,
    align_topics,
    standardize,
    topic_features,
    transport_latents,
)
from tests.topics.synthetic import NUM_TOPICS, VOCAB_SIZE, make_teacher_outputs


def features(clients) -> list[TopicFeatures]:
    return [topic_features(mean, words) for mean, _, words in clients]


@pytest.mark.parametrize("plan", ["permutation", "soft", "unbalanced"])
@pytest.mark.slow
def test_consensus_is_invariant_to_client_topic_order(plan):
    order = np.roll(np.arange(NUM_TOPICS), 1)
    clients = [make_teacher_outputs(seed) for seed in range(2)]
    mean, std, words = clients[1]
    permuted = [clients[0], (mean[:, order], std[:, order], words)]
    consensus = []
    for federation in (clients, permuted):
        maps = align_topics(features(federation), num_topics=NUM_TOPICS, plan=plan)
        aggregator = TopicAggregator(60, VOCAB_SIZE, NUM_TOPICS)
        for (mean, std, words), topic_map in zip(federation, maps, strict=True):
            aggregator.add(1.0, words, *transport_latents(mean, std, topic_map))
        consensus.append(aggregator.consensus())
    np.testing.assert_allclose(consensus[0].mean, consensus[1].mean, rtol=0, atol=1e-6)
    np.testing.assert_allclose(consensus[0].std, consensus[1].std, rtol=0, atol=1e-6)


def test_sinkhorn_convergence_warning_is_suppressed(monkeypatch, recwarn):
    """Sinkhorn converges slowly on the nearly identical topics of later rounds."""
    solve = ot.sinkhorn
    monkeypatch.setattr(
        ot, "sinkhorn", lambda *a, **kwargs: solve(*a, **kwargs | {"numItermax": 2})
    )
    align_topics(
        features([make_teacher_outputs(seed) for seed in range(2)]),
        num_topics=NUM_TOPICS,
        plan="soft",
    )
    assert not recwarn.list


def test_topic_alignment_by_index_is_identity():
    order = np.roll(np.arange(NUM_TOPICS), 1)
    mean, std, words = make_teacher_outputs(1)
    clients = [make_teacher_outputs(0), (mean[:, order], std[:, order], words)]
    np.testing.assert_array_equal(
        align_topics(features(clients), num_topics=NUM_TOPICS, plan="index")[1], np.eye(NUM_TOPICS)
    )


def test_topic_alignment_recovers_a_permutation_of_topics():
    mean, _, words = make_teacher_outputs(3)
    order = np.random.default_rng(2).permutation(NUM_TOPICS)
    maps = align_topics(
        [topic_features(m, words) for m in (mean, mean[:, order])], num_topics=NUM_TOPICS
    )
    np.testing.assert_allclose(mean @ maps[0], mean[:, order] @ maps[1])


@pytest.mark.parametrize("topics", [NUM_TOPICS - 1, NUM_TOPICS + 1, NUM_TOPICS + 5])
def test_topic_alignment_maps_have_one_column_per_student_topic(topics):
    maps = align_topics(
        features([make_teacher_outputs(3), make_teacher_outputs(11, topics=NUM_TOPICS + 2)]),
        num_topics=topics,
    )
    for topic_map, count in zip(maps, (NUM_TOPICS, NUM_TOPICS + 2), strict=True):
        assert topic_map.shape == (count, topics)
        assert set(topic_map.sum(axis=0)) <= {0, 1}
        assert topic_map.sum() == min(count, topics)


def test_standardized_topic_posterior_matches_batch_norm_statistics():
    mean, std, _ = make_teacher_outputs(0)
    standard_mean, log_variance = standardize(3 * mean + 2, np.log(std))
    np.testing.assert_allclose([standard_mean.mean(0), log_variance.mean(0)], 0, atol=1e-12)
    np.testing.assert_allclose(standard_mean.std(axis=0), 1)


def test_standardized_aggregate_topic_posterior_matches_batch_norm_statistics():
    aggregator = TopicAggregator(60, VOCAB_SIZE, NUM_TOPICS)
    for mean, std, words in (make_teacher_outputs(0), make_teacher_outputs(1)):
        aggregator.add(1.0, words, mean, std)
    mixed = aggregator.consensus().standardized()
    np.testing.assert_allclose(mixed.mean.std(axis=0), 1, rtol=1e-6)
    np.testing.assert_allclose(np.log(mixed.std).mean(axis=0), 0, atol=1e-9)
