"""Hashed word and bigram counts."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
from scipy import sparse
from sklearn.feature_extraction.text import HashingVectorizer

from fedkd._utils.arrays import Int32Array

WORD_PATTERN = re.compile(r"\b\w\w+\b")
CACHE_SIZE, MAX_CACHED_TEXTS = 4, 100_000


def count_ngrams(texts: Sequence[str], num_buckets: int) -> sparse.csr_matrix:
    """Return word and bigram counts, shape (num_texts, buckets), with sorted column indices.

    Recent results are cached because simulated clients all featurize the same transfer set.
    """
    count = _count_few if len(texts) <= MAX_CACHED_TEXTS else _count_many
    return count(tuple(texts), num_buckets)


def word_buckets(texts: Sequence[str], num_buckets: int) -> Int32Array:
    """Return the sorted hash buckets of the words in ``texts``, ignoring bigrams."""
    distinct = {token for text in texts for token in text.split()}
    return _count([" ".join(distinct)], num_buckets, max_n=1).indices


def _count(texts: Sequence[str], num_buckets: int, max_n: int = 2) -> sparse.csr_matrix:
    if not texts:
        return sparse.csr_matrix((0, num_buckets))
    vectorizer = HashingVectorizer(
        token_pattern=WORD_PATTERN.pattern,
        ngram_range=(1, max_n),
        n_features=num_buckets,
        alternate_sign=False,
        norm=None,
        dtype=np.int32,
    )
    counts: sparse.csr_matrix = vectorizer.transform(texts)
    return counts


_count_few = lru_cache(maxsize=CACHE_SIZE)(_count)
_count_many = lru_cache(maxsize=1)(_count)
