"""NPMI and C_V topic coherence."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, IntegerArray
from fedkd.topics.metrics.windows import Cooccurrence

# Standard sliding window sizes (Röder et al., WSDM 2015).
NPMI_WINDOW = 10
C_V_WINDOW = 110
_EPSILON = 1e-12


@dataclass(frozen=True)
class Coherence:
    """Coherence of each topic, or NaN if fewer than two of its top words occur in the corpus."""

    per_topic: Float64Array

    @property
    def mean(self) -> float:
        """Mean coherence over topics, ignoring NaN values."""
        values = self.per_topic[~np.isnan(self.per_topic)]
        return float(values.mean()) if len(values) else float("nan")


def npmi(cooccurrence: Cooccurrence, topics: IntegerArray) -> Coherence:
    """Compute normalized pointwise mutual information (Bouma 2009; Lau et al., EACL 2014).

    A topic's score, in [-1, 1], is the mean of log[(p_ij + ε)/(p_i p_j)] / -log(p_ij + ε) over its
    word pairs, with ε = 1e-12. ``topics`` contains word indices, shape (num_topics, top_k). Words
    absent from the corpus are ignored. With a window of 10, this equals gensim's ``c_npmi``.
    """
    values, occurs = _pair_npmi(cooccurrence, topics)
    pairs = occurs[:, :, None] & occurs[:, None, :] & ~np.eye(topics.shape[1], dtype=bool)
    count = pairs.sum(axis=(1, 2))
    total = np.where(pairs, values, 0.0).sum(axis=(1, 2))
    return Coherence(np.where(count > 0, total / np.maximum(count, 1), np.nan))


def c_v(cooccurrence: Cooccurrence, topics: IntegerArray) -> Coherence:
    """Compute C_V coherence (Röder et al., WSDM 2015).

    Each word is represented by its NPMI with all words of the topic, including itself. The score is
    the mean cosine similarity between these vectors and their sum. With a window of 110, this
    equals gensim's ``c_v``.

    Args:
        cooccurrence: Word co-occurrence counts in the reference corpus.
        topics: Word indices, shape (num_topics, top_k). Words absent from the corpus are ignored.
    """
    values, occurs = _pair_npmi(cooccurrence, topics)
    vectors = np.where(occurs[:, :, None] & occurs[:, None, :], values, 0.0)
    topic_vector = vectors.sum(axis=1)
    norms = np.linalg.norm(vectors, axis=2) * np.linalg.norm(topic_vector, axis=1)[:, None]
    dots = np.einsum("kij,kj->ki", vectors, topic_vector)
    cosines = np.divide(dots, norms, out=np.zeros_like(dots), where=occurs & (norms > 0))
    count = occurs.sum(axis=1)
    return Coherence(np.where(count > 1, cosines.sum(axis=1) / np.maximum(count, 1), np.nan))


def _pair_npmi(cooccurrence: Cooccurrence, topics: IntegerArray) -> tuple[Float64Array, BoolArray]:
    """Return pairwise NPMI, shape (num_topics, top_k, top_k), and a mask of words that occur."""
    counts = cooccurrence.counts[topics[:, :, None], topics[:, None, :]]
    joint = counts / float(cooccurrence.num_windows)
    marginal = np.diagonal(joint, axis1=1, axis2=2)
    occurs = marginal > 0
    safe = np.where(occurs, marginal, 1.0)
    joint = joint + _EPSILON
    values = np.log(joint / (safe[:, :, None] * safe[:, None, :])) / -np.log(joint)
    return values, occurs
