"""Vocabulary and bag-of-words encoding for topic models."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from scipy.sparse import csr_array

from fedkd.protocol.release import fingerprint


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
        column_of = {word: column for column, word in enumerate(self.words)}
        counts = [Counter(column_of[w] for w in text.split() if w in column_of) for text in texts]
        indptr = np.concatenate([[0], np.cumsum([len(c) for c in counts])]).astype(np.int64)
        columns = [sorted(c) for c in counts]
        indices = np.array([i for row in columns for i in row], np.int32)
        pairs = zip(counts, columns, strict=True)
        data = np.array([c[i] for c, row in pairs for i in row], np.float32)
        return csr_array((data, indices, indptr), shape=(len(texts), len(self.words)))
