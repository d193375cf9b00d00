"""Tests of hashed n-gram counts."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
from sklearn.feature_extraction.text import HashingVectorizer

from fedkd.cache.memory import SizedStore, bypass_memory_caches
from fedkd.data.split.near_copies import group_near_copies
from fedkd.data.types import tokens
from fedkd.data.types.text import Texts
from fedkd.generators.texts import list_terms
from fedkd.models.bow import ngrams
from fedkd.models.bow.model import BagOfWords
from fedkd.models.bow.tfidf import TfIdf
from fedkd.models.training.rare_features import drop_rare_features
from tests.models.ngrams import count_matrix, reference_ngrams, reference_trigrams

TEXTS = [
    "The cat, the cat sat.",
    "",
    "a b",
    "ß Ärger über naïve 日 本 語 テスト 😀 привет мир",
    "x1 " * 40,
]


@pytest.mark.parametrize("buckets", [1, 1000, 2**18])
def test_ngram_counts_match_sklearn_hashing_vectorizer(buckets: int):
    counts = count_matrix(TEXTS, buckets)
    hasher = HashingVectorizer(n_features=buckets, analyzer=list, alternate_sign=False, norm=None)
    assert (counts[:, :buckets] != hasher.transform(map(reference_ngrams, TEXTS))).nnz == 0
    assert (counts[:, buckets:] != hasher.transform(map(reference_trigrams, TEXTS))).nnz == 0
    words = hasher.transform([reference_ngrams(text, max_n=1) for text in TEXTS])
    is_word = count_matrix(TEXTS, buckets, "is_word")
    assert (is_word[:, :buckets] != words.sign()).nnz == is_word[:, buckets:].sum() == 0


def test_no_texts_have_no_rows():
    tfidf = TfIdf.fit([], 16)
    assert tfidf.transform([]).matrix.shape == (0, 1)


def test_counts_do_not_depend_on_blocks_or_on_what_is_cached(monkeypatch):
    with bypass_memory_caches():
        expected = count_matrix(TEXTS * 2, 991)
    monkeypatch.setattr(ngrams, "TEXTS_PER_BLOCK", 3)
    count_matrix(TEXTS[::2], 991)
    assert (count_matrix(TEXTS * 2, 991) != expected).nnz == 0


def test_each_text_is_tokenized_once_for_all_readers_and_folds(monkeypatch):
    texts = Texts(f"fold text number {index}" for index in range(6))
    monkeypatch.setattr(tokens, "_TOKENIZER", tokens._TokenTable())
    monkeypatch.setattr(tokens, "tokenize", spy := Mock(side_effect=tokens.tokenize))
    for fold in (texts[:4], texts[2:], texts):
        group_near_copies(fold, *np.zeros((2, len(fold)), int))
        list_terms(fold)
        drop_rare_features(BagOfWords(), fold, 2)
        TfIdf.fit(fold, 997).transform(fold)
    assert tuple(sorted(call.args[0] for call in spy.call_args_list)) == texts


def test_corpus_that_exceeds_the_cache_is_counted_once_for_training(monkeypatch):
    texts = [f"large corpus {index}" for index in range(5)]
    monkeypatch.setattr(ngrams, "_bags", SizedStore(lambda bag: 1, max_size=1))
    monkeypatch.setattr("fedkd.models.bow.tfidf.MAX_CACHED_COUNTS", 1)
    monkeypatch.setattr(ngrams, "recall_tokens", spy := Mock(side_effect=ngrams.recall_tokens))
    tfidf = TfIdf.fit(texts, 997)
    features = tfidf.transform(texts).matrix
    assert spy.call_count == len(texts)
    assert (tfidf.transform(texts[::-1]).matrix[::-1] != features).nnz == 0


def test_bags_of_another_model_are_refused():
    bags = drop_rare_features(BagOfWords(num_features=16), Texts(TEXTS), 2)
    with pytest.raises(ValueError, match="num_features"):
        TfIdf.fit(bags, 32)


def test_bypassed_caches_hash_a_known_token_again(monkeypatch):
    count_matrix(["secret"], 997)
    monkeypatch.setattr(ngrams, "trigrams", spy := Mock(side_effect=ngrams.trigrams))
    count_matrix(["secret secret"], 997)
    assert spy.call_count == 0
    with bypass_memory_caches():
        count_matrix(["secret secret secret"], 997)
    assert spy.call_count == 1


def test_only_equal_featurizers_share_their_features():
    tfidf = TfIdf.fit(TEXTS, 1000)
    features = tfidf.transform(TEXTS)
    assert TfIdf.fit(TEXTS, 1000).transform(TEXTS) is features
    changes = {"idf": tfidf.idf.cumsum()}, {"buckets": tfidf.buckets - 1}, {"num_features": 1001}
    for change in changes:
        assert (replace(tfidf, **change).transform(TEXTS).matrix != features.matrix).nnz
