"""Topics are matched by what they are, whatever their numbers."""

from __future__ import annotations

import numpy as np
import ot
import pytest

from fedkd.errors import ScenarioError
from fedkd.topics.aggregation import TopicAggregator
from fedkd.topics.alignment import (
    TopicFeatures,
    align_topics,
    standardize,
    topic_features,
    transport_latents,
)
from tests.topics.small_topics import TOPICS, WORDS, answers


def features(clients) -> list[TopicFeatures]:
    return [topic_features(mean, words) for mean, _, words in clients]


@pytest.mark.parametrize("plan", ["permutation", "soft", "unbalanced"])
def test_the_order_of_a_client_s_topics_does_not_matter(plan):
    order = np.roll(np.arange(TOPICS), 1)
    clients = [answers(seed) for seed in range(2)]
    mean, std, words = clients[1]
    turned = [clients[0], (mean[:, order], std[:, order], words)]
    consensus = []
    for federation in (clients, turned):
        maps = align_topics(features(federation), num_topics=TOPICS, plan=plan)
        aggregator = TopicAggregator(60, WORDS, TOPICS)
        for (mean, std, words), topic_map in zip(federation, maps, strict=True):
            aggregator.add(np.ones(60), words, *transport_latents(mean, std, topic_map))
        consensus.append(aggregator.consensus())
    np.testing.assert_allclose(consensus[0].mean, consensus[1].mean, rtol=0, atol=1e-6)
    np.testing.assert_allclose(consensus[0].std, consensus[1].std, rtol=0, atol=1e-6)


def test_a_plan_that_is_near_enough_is_not_warned_about(monkeypatch, recwarn):
    """Topics that hardly differ, as after a round, take the solver thousands of iterations."""
    solve = ot.sinkhorn
    monkeypatch.setattr(ot, "sinkhorn", lambda *a, **keys: solve(*a, **keys | {"numItermax": 2}))
    align_topics(features([answers(seed) for seed in range(2)]), num_topics=TOPICS, plan="soft")
    assert not recwarn.list


def test_matching_by_number_is_there_to_be_compared_with():
    order = np.roll(np.arange(TOPICS), 1)
    mean, std, words = answers(1)
    clients = [answers(0), (mean[:, order], std[:, order], words)]
    np.testing.assert_array_equal(
        align_topics(features(clients), num_topics=TOPICS, plan="index")[1], np.eye(TOPICS)
    )


def test_alignment_recovers_a_permutation():
    mean, _, words = answers(3)
    order = np.random.default_rng(2).permutation(TOPICS)
    maps = align_topics(
        [topic_features(m, words) for m in (mean, mean[:, order])], num_topics=TOPICS
    )
    np.testing.assert_allclose(mean @ maps[0], mean[:, order] @ maps[1])


@pytest.mark.parametrize("topics", [TOPICS - 1, TOPICS + 1, TOPICS + 5])
def test_maps_have_one_column_per_student_topic(topics):
    maps = align_topics(features([answers(3), answers(11, topics=TOPICS + 2)]), num_topics=topics)
    for topic_map, count in zip(maps, (TOPICS, TOPICS + 2), strict=True):
        assert topic_map.shape == (count, topics)
        assert set(topic_map.sum(axis=0)) <= {0, 1}
        assert topic_map.sum() == min(count, topics)


def test_alignment_requires_a_client():
    with pytest.raises(ScenarioError):
        align_topics([], num_topics=TOPICS)


def test_standardized_latents_have_the_marginals_of_a_batch_norm():
    mean, std, _ = answers(0)
    standard_mean, log_variance = standardize(3 * mean + 2, np.log(std))
    np.testing.assert_allclose([standard_mean.mean(0), log_variance.mean(0)], 0, atol=1e-12)
    np.testing.assert_allclose(standard_mean.std(axis=0), 1)


def test_standardized_consensus_has_batch_norm_marginals():
    aggregator = TopicAggregator(60, WORDS, TOPICS)
    for mean, std, words in (answers(0), answers(1)):
        aggregator.add(np.ones(60), words, mean, std)
    mixed = aggregator.consensus().standardized()
    np.testing.assert_allclose(mixed.mean.std(axis=0), 1, rtol=1e-6)
    np.testing.assert_allclose(np.log(mixed.std).mean(axis=0), 0, atol=1e-9)
