"""Evaluate topic coherence and diversity on a reference corpus."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.topics.metrics.coherence import (
    C_V_WINDOW,
    NPMI_WINDOW,
    Cooccurrence,
    c_v,
    count_cooccurrences,
    npmi,
)
from fedkd.topics.metrics.diversity import diversity, near_duplicates


@dataclass(frozen=True)
class TopicEvaluator:
    """Evaluate topic models using precomputed co-occurrence counts from a reference corpus."""

    vocabulary: tuple[str, ...]
    npmi_counts: Cooccurrence
    c_v_counts: Cooccurrence

    @classmethod
    def from_texts(cls, texts: Sequence[str], vocabulary: Sequence[str]) -> TopicEvaluator:
        """Count word co-occurrences with the window sizes of NPMI and C_V."""
        counts = (count_cooccurrences(texts, vocabulary, w) for w in (NPMI_WINDOW, C_V_WINDOW))
        return cls(tuple(vocabulary), *counts)

    def evaluate(self, topics: Int64Array) -> dict[str, Any]:
        """Compute coherence and diversity from top word indices of shape (num_topics, 10).

        Coherence is None where the reference corpus lacks the words.
        """
        coherence = npmi(self.npmi_counts, topics)
        return {
            "npmi": _defined(coherence.mean),
            "c_v": _defined(c_v(self.c_v_counts, topics).mean),
            "diversity": diversity(topics),
            "near_duplicates": near_duplicates(topics),
            "npmi_by_topic": [_defined(value) for value in coherence.per_topic],
            "topics": [[self.vocabulary[word] for word in topic] for topic in topics],
        }


def evaluate_topics(
    documents: Sequence[str], topics: Sequence[Sequence[str]]
) -> tuple[float, float]:
    """Return the mean NPMI on ``documents`` and the diversity of topics given as word lists."""
    vocabulary = sorted({word for topic in topics for word in topic})
    word_ids = {word: index for index, word in enumerate(vocabulary)}
    indices = np.array([[word_ids[word] for word in topic] for topic in topics], np.int64)
    counts = count_cooccurrences(documents, vocabulary, NPMI_WINDOW)
    return npmi(counts, indices).mean, diversity(indices)


def _defined(value: float) -> float | None:
    return None if np.isnan(value) else float(value)
