"""Hashed n-gram counts."""

from __future__ import annotations

import numpy as np
import pytest
from sklearn.feature_extraction.text import HashingVectorizer

from fedkd.models.bow.ngrams import count_ngrams, word_buckets

TEXTS = [
    "The cat, the cat sat.",
    "",
    "a b",
    "ß Ärger über naïve 日本語 テスト 😀 привет мир",
    "x1 " * 40,
]


@pytest.mark.parametrize("buckets", [1, 1000, 2**18])
def test_counts_are_those_of_the_hashing_vectorizer(buckets: int):
    counts = count_ngrams(TEXTS, buckets)
    for table, most in ((counts, 2), (None, 1)):
        peer = HashingVectorizer(
            n_features=buckets, ngram_range=(1, most), alternate_sign=False, norm=None
        ).transform(TEXTS)
        if table is None:
            assert word_buckets(TEXTS, buckets).tolist() == np.unique(peer.indices).tolist()
        else:
            assert (table != peer).nnz == 0


def test_no_texts_have_no_words():
    counts = count_ngrams([], 16)
    assert counts.shape == (0, 16)
    assert not len(word_buckets([], 16))
