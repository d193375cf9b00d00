"""The words that a topic model counts, and documents as bags of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from scipy.sparse import csr_array

from fedkd.protocol.release import fingerprint


@dataclass(frozen=True)
class Vocabulary:
    """Different words in a fixed order: word v is column v of every bag."""

    words: tuple[str, ...]

    @property
    def id(self) -> str:
        """The fingerprint that every release on these words carries."""
        return fingerprint(self.words)

    def to_bow(self, texts: Sequence[str]) -> csr_array:
        """Return word counts (documents, words) float32 with sorted columns.

        A text is words with blanks between them; those outside the vocabulary are left out.
        """
        column_of = {word: column for column, word in enumerate(self.words)}
        counts = [Counter(column_of[w] for w in text.split() if w in column_of) for text in texts]
        pointers = np.concatenate([[0], np.cumsum([len(c) for c in counts])]).astype(np.int64)
        columns = [sorted(c) for c in counts]
        indices = np.array([i for row in columns for i in row], np.int32)
        pairs = zip(counts, columns, strict=True)
        data = np.array([c[i] for c, row in pairs for i in row], np.float32)
        return csr_array((data, indices, pointers), shape=(len(texts), len(self.words)))
