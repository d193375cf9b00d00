"""Tests for merging the topics of pretrained models."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.sparse import csr_array

from fedkd.topics import merge_topics
from tests.errors import raises

WORDS = ("ball", "goal", "law", "team", "vote")
SPORT, POLITICS = [4.0, 3, 0, 3, 0], [0.0, 0, 5, 0, 5]


def test_only_similar_topics_are_merged():
    cooking = ("law", "vote", "pan", "salt")
    merged = merge_topics(
        [[SPORT, POLITICS], [[0, 0, 1, 1], [3, 2, 0, 0]]], [WORDS, cooking], sizes=[[5, 5], [2, 2]]
    )
    assert merged.vocabulary == ("ball", "goal", "law", "pan", "salt", "team", "vote")
    assert [indices.tolist() for indices in merged.mapping] == [[0, 1], [2, 1]]
    assert merged.sizes.tolist() == [5, 7, 2]
    assert merged.top_words(2) == [["ball", "goal"], ["law", "vote"], ["pan", "salt"]]
    np.testing.assert_allclose(merged.word_probs[1, [2, 6]], [(2.5 + 1.2) / 7, (2.5 + 0.8) / 7])
    np.testing.assert_allclose(merged.word_probs.sum(axis=1), 1)


def test_topic_merging_is_invariant_to_topic_and_word_order():
    generator = np.random.default_rng(0)
    first = generator.dirichlet(np.full(5, 0.3), 4)
    second = first + generator.uniform(0, 0.02, first.shape)
    topics, columns = generator.permutation(4), generator.permutation(5)
    original = merge_topics([first, second], [WORDS, WORDS])
    permuted = merge_topics(
        [first, csr_array(second[topics][:, columns])], [WORDS, np.array(WORDS)[columns]]
    )
    np.testing.assert_allclose(permuted.word_probs, original.word_probs)
    np.testing.assert_array_equal(permuted.mapping[1], original.mapping[1][topics])


def test_topics_of_the_same_model_are_never_merged():
    merged = merge_topics([[SPORT], [SPORT, SPORT]], [WORDS, WORDS], distance_threshold=1.0)
    assert len(merged.word_probs) == 2 and len(set(merged.mapping[1].tolist())) == 2


def test_topic_missing_from_first_model_is_merged_across_others():
    merged = merge_topics([[SPORT], [POLITICS], [POLITICS]], [WORDS] * 3)
    assert [indices.tolist() for indices in merged.mapping] == [[0], [1], [1]]


def test_identical_topics_are_merged_at_zero_threshold():
    thirds = [SPORT, [1 / 3, 0, 1 / 7, 0, 3]]
    merged = merge_topics([thirds, np.array(thirds) * 3], [WORDS] * 2, distance_threshold=0)
    assert [indices.tolist() for indices in merged.mapping] == [[0, 1], [0, 1]]


@pytest.mark.parametrize(
    ("word_probs", "vocabularies", "kwargs", "key"),
    [
        ([], [], {}, "word_probs"),
        ([[SPORT]], [WORDS[:4]], {}, "word_probs"),
        ([[SPORT]], [("a", "a", "b", "c", "d")], {}, "vocabularies"),
        ([[SPORT, [0] * 5]], [WORDS], {}, "word_probs"),
        ([[[1, -1, 1, 1, 1]]], [WORDS], {}, "word_probs"),
        ([[SPORT]], [WORDS], {"sizes": [[1, 2]]}, "sizes"),
        ([[SPORT, POLITICS]], [WORDS], {"sizes": [[1, 0]]}, "sizes"),
        ([[SPORT, POLITICS]], [WORDS], {"sizes": [[np.nan, 2]]}, "sizes"),
        ([[SPORT]], [WORDS], {"distance_threshold": 70}, "distance_threshold"),
        ([[SPORT], [SPORT]], [WORDS], {}, "vocabularies"),
        ([[SPORT]], [{word: 4 - column for column, word in enumerate(WORDS)}], {}, "vocabularies"),
    ],
)
def test_merge_topics_rejects_invalid_arguments(word_probs, vocabularies, kwargs, key):
    with raises(ValueError, key=key):
        merge_topics(word_probs, vocabularies, **kwargs)
