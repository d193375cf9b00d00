"""The scores of topics and of topic proportions, against values computed by hand."""

from math import log

import numpy as np
import pytest

from fedkd.topics.metrics.evaluation import score_proportions, score_topics


def test_npmi_and_diversity_equal_their_definitions():
    # Each document is one window: P(a) = 3/5, P(b) = P(c) = 2/5, P(a, b) = 2/5 and P(a, c) = 1/5.
    scores = score_topics([["a", "b"], ["a", "c"]], ["a b", "b a", "a c", "c", "d"])
    expected = [log(0.4 / 0.24) / -log(0.4), log(0.2 / 0.24) / -log(0.2)]
    assert scores["npmi_by_topic"] == pytest.approx(expected)
    assert scores["npmi"] == pytest.approx(np.mean(expected))
    assert scores["diversity"] == 3 / 4


def test_short_topic_is_scored_on_its_own_words():
    reference = ["a b", "b a", "a c", "c", "d"]
    scores = score_topics([["a", "b"], ["a", "c", "d"]], reference)
    assert scores["npmi_by_topic"][0] == score_topics([["a", "b"]], reference)["npmi"]
    assert scores["diversity"] == 4 / 5


@pytest.mark.parametrize("reference", [[], ["other words"]])
def test_coherence_is_undefined_without_the_words(reference):
    scores = score_topics([["a", "b"]], reference)
    assert (scores["npmi"], scores["c_v"], scores["npmi_by_topic"]) == (None, None, [None])


def test_proportions_score_by_their_agreement_with_the_classes():
    labels = np.arange(300) % 3
    renumbered = np.eye(4)[(labels + 1) % 3]
    assert score_proportions(renumbered, labels) == pytest.approx({"accuracy": 1, "nmi": 1})
    chance = score_proportions(np.random.default_rng(0).dirichlet(np.ones(4), 300), labels)
    assert chance["accuracy"] < 0.45 and chance["nmi"] < 0.05


@pytest.mark.parametrize("labels", [[], [0, 1], [0] * 20, [0] * 19 + [1]])
def test_too_few_labels_give_no_scores(labels):
    assert score_proportions(np.full((len(labels), 2), 0.5), np.array(labels, int)) == {}
