"""Tests of hashed n-gram counts."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
from sklearn.feature_extraction.text import HashingVectorizer

from fedkd.cache.memory import bypass_memory_caches
from fedkd.models.bow import ngrams
from fedkd.models.bow.ngrams import count_ngrams, word_buckets
from fedkd.models.bow.tfidf import TfIdf
from tests.models.ngrams import reference_ngrams, reference_trigrams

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
    hasher = HashingVectorizer(n_features=buckets, analyzer=list, alternate_sign=False, norm=None)
    assert (counts[:, :buckets] != hasher.transform(map(reference_ngrams, TEXTS))).nnz == 0
    assert (counts[:, buckets:] != hasher.transform(map(reference_trigrams, TEXTS))).nnz == 0
    words = hasher.transform([reference_ngrams(text, max_n=1) for text in TEXTS])
    assert word_buckets(TEXTS, buckets).tolist() == np.unique(words.indices).tolist()


def test_count_ngrams_handles_empty_input():
    counts = count_ngrams([], 16)
    assert counts.shape == (0, 32)
    assert not len(word_buckets([], 16))


def test_each_text_is_tokenized_once_for_all_folds(monkeypatch):
    texts = [f"fold text number {index}" for index in range(6)]
    monkeypatch.setattr(ngrams, "tokenize", spy := Mock(side_effect=ngrams.tokenize))
    for fold in (texts[:4], texts[2:], texts):
        TfIdf.fit(fold, 997).transform(texts)
    assert sorted(call.args[0] for call in spy.call_args_list) == texts


def test_bypassed_caches_hash_a_known_token_again(monkeypatch):
    count_ngrams(["secret"], 997)
    monkeypatch.setattr(ngrams, "trigrams", spy := Mock(side_effect=ngrams.trigrams))
    count_ngrams(["secret secret"], 997)
    assert spy.call_count == 0
    with bypass_memory_caches():
        count_ngrams(["secret secret secret"], 997)
    assert spy.call_count == 3


def test_only_equal_featurizers_share_their_features():
    tfidf = TfIdf.fit(TEXTS, 1000)
    features = tfidf.transform(TEXTS)
    assert TfIdf.fit(TEXTS, 1000).transform(TEXTS) is features
    changes = {"idf": tfidf.idf.cumsum()}, {"buckets": tfidf.buckets - 1}, {"num_features": 1001}
    for change in changes:
        assert (replace(tfidf, **change).transform(TEXTS).matrix != features.matrix).nnz
