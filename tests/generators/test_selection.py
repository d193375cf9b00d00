"""Selection of queries from a public pool by the released word counts."""

from __future__ import annotations

import numpy as np
import pytest
from sklearn.feature_extraction.text import CountVectorizer

from fedkd.generators.texts import TextKind, rank_texts

RELATED = [f"good film number{index}" for index in range(30)]
UNRELATED = [f"rates rise number{index}" for index in range(100)]
POOL = [*UNRELATED, *RELATED]


@pytest.fixture(scope="module")
def generator():
    kind = TextKind.plan(["bad", "film", "good"], num_classes=2)
    texts = ["good film"] * 50 + ["bad film"] * 50
    return kind.fit(kind.compute(texts, np.arange(100) // 50, perturbation=None))


def test_ranking_follows_the_smoothed_likelihood_ratio():
    rng = np.random.default_rng(0)
    words = [f"word{letter}" for letter in "abcdefghijklmnop"]
    pool = [" ".join(rng.choice(words, rng.integers(1, 9))) for _ in range(200)]
    private = rng.integers(0, 50, len(words))
    marks = CountVectorizer(vocabulary=words, binary=True).transform(pool).toarray()
    p = private / private.sum()
    q = (marks.sum(axis=0) + 1) / (marks.sum() + len(words))
    scores = marks @ np.log((p + q) / (2 * q)) / np.sqrt(marks.sum(axis=1))

    order = rank_texts(pool, dict(zip(words, private.tolist(), strict=True)))
    np.testing.assert_allclose(scores[order], np.sort(scores)[::-1], atol=1e-4)


def test_texts_without_words_rank_last_even_without_any_counts():
    assert rank_texts(["", "a b", "c"], {"a": 0.0}).tolist() == [2, 1, 0]


def test_queries_are_the_related_texts_in_random_order(generator):
    queries, _ = generator.draw(30, 0, POOL)
    assert sorted(queries) == sorted(RELATED)
    assert list(queries) != [POOL[row] for row in generator.rank(POOL)[:30]]


def test_transfer_id_covers_the_selected_texts(generator):
    ids = [generator.draw(30, 0, pool)[1] for pool in (POOL, POOL, POOL[:-1], ())]
    assert ids[0] == ids[1]
    assert len(set(ids)) == 3


def test_pseudo_texts_fill_up_a_small_pool(generator):
    queries, _ = generator.draw(50, 0, RELATED)
    assert len(queries) == 50
    assert set(RELATED) < set(queries)
