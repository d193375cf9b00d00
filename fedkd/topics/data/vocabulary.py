"""Vocabulary and bag-of-words encoding for topic models."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from scipy.sparse import csr_array

from fedkd.data.types.storage import fingerprint


@dataclass(frozen=True)
class Vocabulary:
    """An ordered set of words. Word ``i`` is column ``i`` of a bag-of-words matrix."""

    words: tuple[str, ...]

    @property
    def id(self) -> str:
        """Hash of the words, which identifies the vocabulary in messages."""
        return fingerprint(self.words)

    def to_bow(self, texts: Sequence[str]) -> csr_array:
        """Return float32 word counts with sorted column indices, shape (num_docs, vocab_size).

        Texts are split on whitespace, and out-of-vocabulary words are ignored.
        """
        from sklearn.feature_extraction.text import CountVectorizer  # noqa: PLC0415  # slow import

        vectorizer = CountVectorizer(analyzer=str.split, vocabulary=self.words, dtype=np.float32)
        if not texts:
            return csr_array(np.zeros((0, len(self.words)), np.float32))
        return csr_array(vectorizer.transform(texts))

    def to_texts(self, bags: csr_array) -> list[str]:
        """Spell out word counts of shape (num_docs, vocab_size) as space-separated words."""
        words = np.array(self.words, object)
        spans = (slice(*bags.indptr[row : row + 2]) for row in range(bags.shape[0]))
        return [" ".join(words[bags.indices[s]].repeat(bags.data[s].astype(int))) for s in spans]
