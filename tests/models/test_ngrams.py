"""Tests of hashed n-gram counts."""

from __future__ import annotations

import numpy as np
import pytest
from sklearn.feature_extraction.text import HashingVectorizer

from fedkd.models.bow.ngrams import count_ngrams, word_buckets
from tests.models.ngrams import reference_ngrams

TEXTS = [
    "The cat, the cat sat.",
    "",
    "a b",
    "ß Ärger über naïve 日 本 語 テスト 😀 привет мир",
    "x1 " * 40,
]


@pytest.mark.parametrize("buckets", [1, 1000, 2**18])
def test_ngram_counts_match_sklearn_hashing_vectorizer(buckets: int):
    counts = count_ngrams(TEXTS, buckets)
    for table, max_n in ((counts, 2), (None, 1)):
        expected = HashingVectorizer(
            n_features=buckets, analyzer=list, alternate_sign=False, norm=None
        ).transform([reference_ngrams(text, max_n) for text in TEXTS])
        if table is None:
            assert word_buckets(TEXTS, buckets).tolist() == np.unique(expected.indices).tolist()
        else:
            assert (table != expected).nnz == 0


def test_count_ngrams_handles_empty_input():
    counts = count_ngrams([], 16)
    assert counts.shape == (0, 16)
    assert not len(word_buckets([], 16))
