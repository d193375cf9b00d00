"""Topics of fitted models are merged by their words, whatever their numbers and vocabularies."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.sparse import csr_array

from fedkd.topics import merge_topics

WORDS = ("ball", "goal", "law", "team", "vote")
SPORT, POLITICS = [4.0, 3, 0, 3, 0], [0.0, 0, 5, 0, 5]


def test_alike_topics_become_one_and_others_stand_alone():
    cooking = ("law", "vote", "pan", "salt")
    merged = merge_topics(
        [[SPORT, POLITICS], [[0, 0, 1, 1], [3, 2, 0, 0]]], [WORDS, cooking], sizes=[[5, 5], [2, 2]]
    )
    assert merged.vocabulary == ("ball", "goal", "law", "pan", "salt", "team", "vote")
    assert [place.tolist() for place in merged.mapping] == [[0, 1], [2, 1]]
    assert merged.sizes.tolist() == [5, 7, 2]
    assert merged.top_words(2) == [["ball", "goal"], ["law", "vote"], ["pan", "salt"]]
    np.testing.assert_allclose(merged.word_probs[1, [2, 6]], [(2.5 + 1.2) / 7, (2.5 + 0.8) / 7])
    np.testing.assert_allclose(merged.word_probs.sum(axis=1), 1)


def test_order_of_topics_and_columns_changes_nothing_but_the_places():
    generator = np.random.default_rng(0)
    first = generator.dirichlet(np.full(5, 0.3), 4)
    second = first + generator.uniform(0, 0.02, first.shape)
    topics, columns = generator.permutation(4), generator.permutation(5)
    plain = merge_topics([first, second], [WORDS, WORDS])
    turned = merge_topics(
        [first, csr_array(second[topics][:, columns])], [WORDS, np.array(WORDS)[columns]]
    )
    np.testing.assert_allclose(turned.word_probs, plain.word_probs)
    np.testing.assert_array_equal(turned.mapping[1], plain.mapping[1][topics])


def test_topics_that_one_model_tells_apart_are_never_merged():
    merged = merge_topics([[SPORT], [SPORT, SPORT]], [WORDS, WORDS], distance_threshold=1.0)
    assert len(merged.word_probs) == 2 and len(set(merged.mapping[1].tolist())) == 2


def test_a_topic_that_the_first_model_lacks_is_shared_by_the_others():
    merged = merge_topics([[SPORT], [POLITICS], [POLITICS]], [WORDS] * 3)
    assert [place.tolist() for place in merged.mapping] == [[0], [1], [1]]


def test_with_no_distance_equal_topics_are_still_one():
    thirds = [SPORT, [1 / 3, 0, 1 / 7, 0, 3]]
    merged = merge_topics([thirds, np.array(thirds) * 3], [WORDS] * 2, distance_threshold=0)
    assert [place.tolist() for place in merged.mapping] == [[0, 1], [0, 1]]


@pytest.mark.parametrize(
    ("words", "vocabularies", "keys", "message"),
    [
        ([], [], {}, "models=0"),
        ([[SPORT]], [WORDS[:4]], {}, r"topics, 4"),
        ([[SPORT]], [("a", "a", "b", "c", "d")], {}, "no word twice"),
        ([[SPORT, [0] * 5]], [WORDS], {}, "above 0 somewhere"),
        ([[[1, -1, 1, 1, 1]]], [WORDS], {}, "not negative"),
        ([[SPORT]], [WORDS], {"sizes": [[1, 2]]}, "sizes: shapes"),
        ([[SPORT, POLITICS]], [WORDS], {"sizes": [[1, 0]]}, "sizes: smallest=0.0"),
        ([[SPORT, POLITICS]], [WORDS], {"sizes": [[np.nan, 2]]}, "finite"),
        ([[SPORT]], [WORDS], {"distance": 70}, "distance=70"),
        ([[SPORT], [SPORT]], [WORDS], {}, "vocabularies=1"),
        ([[SPORT]], [{word: 4 - column for column, word in enumerate(WORDS)}], {}, "order"),
    ],
)
def test_what_is_no_topic_model_is_refused(words, vocabularies, keys, message):
    with pytest.raises(ValueError, match=message):
        merge_topics(words, vocabularies, **keys)
