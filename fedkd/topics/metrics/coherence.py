"""Coherence of topics: NPMI and C_V of their first words."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, IntegerArray
from fedkd.errors import DataError, expected
from fedkd.topics.metrics.windows import Cooccurrence

# The windows at which both measures are published (Röder et al., WSDM 2015).
NPMI_WINDOW, C_V_WINDOW = 10, 110
_EPSILON = 1e-12


@dataclass(frozen=True)
class Coherence:
    """One value a topic (K,), NaN where fewer than two of its words occur in the corpus."""

    per_topic: Float64Array

    @property
    def mean(self) -> float:
        """Mean over the topics that have a value; NaN where none has."""
        values = self.per_topic[~np.isnan(self.per_topic)]
        return float(values.mean()) if len(values) else float("nan")


def npmi(cooccurrence: Cooccurrence, topics: IntegerArray) -> Coherence:
    """Return normalized pointwise mutual information (Bouma 2009; Lau et al., EACL 2014).

    Mean over a topic's pairs of log[(p_ij + ε)/(p_i p_j)] / -log(p_ij + ε), ε = 1e-12, in [-1, 1].
    ``topics`` (K, top) are word numbers, best first; words that the corpus lacks are left out. With
    windows of 10 words this is gensim's ``c_npmi``. Raises :class:`DataError` for other topics.
    """
    values, occurs = _pair_npmi(cooccurrence, topics)
    pairs = occurs[:, :, None] & occurs[:, None, :] & ~np.eye(topics.shape[1], dtype=bool)
    count = pairs.sum(axis=(1, 2))
    total = np.where(pairs, values, 0.0).sum(axis=(1, 2))
    return Coherence(np.where(count > 0, total / np.maximum(count, 1), np.nan))


def c_v(cooccurrence: Cooccurrence, topics: IntegerArray) -> Coherence:
    """Return C_V (Röder et al., WSDM 2015): how alike the NPMI vectors of a topic's words are.

    Word i has the vector of its NPMI with every word of the topic, itself included; the topic has
    their sum; the value is the mean cosine between the two. ``topics`` as in :func:`npmi`. With
    windows of 110 words this is gensim's ``c_v``.
    """
    values, occurs = _pair_npmi(cooccurrence, topics)
    vectors = np.where(occurs[:, :, None] & occurs[:, None, :], values, 0.0)
    topic_vector = vectors.sum(axis=1)
    lengths = np.linalg.norm(vectors, axis=2) * np.linalg.norm(topic_vector, axis=1)[:, None]
    dots = np.einsum("kij,kj->ki", vectors, topic_vector)
    cosines = np.divide(dots, lengths, out=np.zeros_like(dots), where=occurs & (lengths > 0))
    count = occurs.sum(axis=1)
    return Coherence(np.where(count > 1, cosines.sum(axis=1) / np.maximum(count, 1), np.nan))


def _pair_npmi(cooccurrence: Cooccurrence, topics: IntegerArray) -> tuple[Float64Array, BoolArray]:
    """Return NPMI (K, top, top) of all pairs, and which words (K, top) occur at all."""
    _check_top_words(topics, len(cooccurrence.counts))
    rows = np.asarray(topics)
    counts = cooccurrence.counts[rows[:, :, None], rows[:, None, :]]
    joint = counts / float(cooccurrence.num_windows)
    single = np.diagonal(joint, axis1=1, axis2=2)
    occurs = single > 0
    safe = np.where(occurs, single, 1.0)
    joint = joint + _EPSILON
    values = np.log(joint / (safe[:, :, None] * safe[:, None, :])) / -np.log(joint)
    return values, occurs


def _check_top_words(topics: IntegerArray, vocab_size: int) -> None:
    """Raise :class:`DataError` unless ``topics`` (K, top) are different word numbers a row."""
    if topics.ndim != 2 or topics.shape[0] < 1 or topics.shape[1] < 2:
        raise DataError(
            expected("topics.shape", topics.shape, "be (K, top) with top >= 2", "top_words(beta)")
        )
    if topics.min() < 0 or topics.max() >= vocab_size:
        bounds = (int(topics.min()), int(topics.max()))
        raise DataError(
            expected(
                "topics: smallest and largest word",
                bounds,
                f"lie in 0..{vocab_size - 1}",
                "the vocabulary that the topics are over",
            )
        )
    if (np.diff(np.sort(topics, axis=1), axis=1) == 0).any():
        raise DataError(
            expected("topics", "a word twice in a row", "hold different words", "top_words(beta)")
        )
