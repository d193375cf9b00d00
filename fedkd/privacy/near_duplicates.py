"""Detect public texts that nearly duplicate private ones, which enable membership inference."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from scipy import sparse
from sklearn.feature_extraction.text import HashingVectorizer

SIMILARITY_THRESHOLD = 0.8
_CHUNK_SIZE = 1024


def count_near_duplicates(public: Sequence[str], private: Sequence[str]) -> int:
    """Count the public texts that are near-duplicates of a private text.

    Two texts are near-duplicates if their sets of hashed word unigrams and bigrams have a Jaccard
    similarity of at least 0.8 (Broder, 1997).
    """
    if not public or not private:
        return 0
    hashing = HashingVectorizer(ngram_range=(1, 2), binary=True, norm=None, alternate_sign=False)
    public_sets = sparse.csr_matrix(hashing.transform(list(public)))
    private_sets = sparse.csr_matrix(hashing.transform(list(private)))
    private_sizes = np.asarray(private_sets.sum(axis=1)).ravel()
    count = 0
    for start in range(0, public_sets.shape[0], _CHUNK_SIZE):
        chunk = public_sets[start : start + _CHUNK_SIZE]
        common = (chunk @ private_sets.T).tocoo()
        sizes = np.asarray(chunk.sum(axis=1)).ravel()
        union = sizes[common.row] + private_sizes[common.col] - common.data
        count += len(np.unique(common.row[common.data >= SIMILARITY_THRESHOLD * union]))
    return count
