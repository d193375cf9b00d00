"""NPMI and C_V topic coherence, from word co-occurrences in a sliding window."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain

import numpy as np

from fedkd._utils.arrays import (
    BoolArray,
    Float64Array,
    Int32Array,
    Int64Array,
    IntegerArray,
    UInt32Array,
)
from fedkd._utils.jit import jit_compile
from fedkd.errors import DataError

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


@dataclass(frozen=True)
class Cooccurrence:
    """Sliding-window word co-occurrence counts of a corpus.

    Attributes:
        counts: Symmetric matrix of the number of windows containing both words, shape
            (vocab_size, vocab_size). The diagonal counts the windows containing each word.
        num_windows: Total number of windows.
    """

    counts: UInt32Array
    num_windows: int


def count_cooccurrences(
    texts: Sequence[str], vocabulary: Sequence[str], window_size: int
) -> Cooccurrence:
    """Count word co-occurrences in a sliding window with stride 1.

    To match published NPMI and C_V scores, this reproduces a quirk of gensim's
    ``WordOccurrenceAccumulator``: a word is removed when one occurrence exits the window, even if
    another remains, until the next one enters. Pairs are counted on removal, so each step takes
    time linear in the window size instead of quadratic.

    Args:
        texts: Space-separated tokens. Out-of-vocabulary tokens occupy a position but are not
            counted. A text shorter than the window, even an empty one, counts as one window.
        vocabulary: Words to count.
        window_size: Window length in tokens.

    Raises:
        DataError: If ``window_size < 2``, ``texts`` is empty or the vocabulary has duplicates.
    """
    if window_size < 2:
        raise DataError("$key must be 2 or more, got $value.", key="window_size", value=window_size)
    if not texts:
        raise DataError("$key must contain at least one document.", key="texts")
    column_of = {word: index for index, word in enumerate(vocabulary)}
    if len(column_of) != len(vocabulary):  # The kernel would write out of bounds.
        duplicates = sorted({word for i, word in enumerate(vocabulary) if column_of[word] != i})
        raise DataError("$key has duplicate words: $value.", key="vocabulary", value=duplicates)
    tokens = [text.split() for text in texts]
    start = np.zeros(len(tokens) + 1, np.int64)
    np.cumsum([len(row) for row in tokens], out=start[1:])
    words = (column_of.get(word, -1) for word in chain.from_iterable(tokens))
    ids = np.fromiter(words, np.int32, int(start[-1]))
    half = np.zeros((len(column_of), len(column_of)), np.uint32)
    windows = _slide(ids, start, window_size, half)
    counts = half + half.T
    np.fill_diagonal(counts, half.diagonal())
    return Cooccurrence(counts, int(windows))


# Window state: `present[:size]` lists the current words, `slot[word]` is a word's index in
# `present` (-1 if absent), and `since[word]` is the step at which it entered.


@jit_compile
def _enter(
    word: int, step: int, size: int, since: Int64Array, slot: Int64Array, present: Int64Array
) -> int:
    """Add a word to the sliding window's set of distinct words and return the set's size."""
    if slot[word] >= 0:
        return size
    since[word] = step
    slot[word] = size
    present[size] = word
    return size + 1


@jit_compile
def _leave(
    word: int,
    step: int,
    size: int,
    since: Int64Array,
    slot: Int64Array,
    present: Int64Array,
    half: UInt32Array,
) -> int:
    """Drop a word from the coherence sliding window, count co-occurrences; return the new size."""
    size -= 1
    last = present[size]
    present[slot[word]] = last
    slot[last] = slot[word]
    slot[word] = -1
    half[word, word] += step - since[word]
    for other in present[:size]:
        half[word, other] += step - max(since[word], since[other])
    return size


@jit_compile
def _slide(ids: Int32Array, start: Int64Array, window: int, half: UInt32Array) -> int:
    """Accumulate co-occurrence counts over all texts and return the number of windows.

    Args:
        ids: Concatenated word indices of all texts, with -1 for out-of-vocabulary tokens.
        start: Offset of each text in ``ids``, shape (num_docs + 1,).
        window: Window length in tokens.
        half: Output matrix. The count of a pair is ``half[i, j] + half[j, i]``.
    """
    since = np.zeros(len(half), np.int64)
    slot = np.full(len(half), -1, np.int64)
    present = np.empty(len(half), np.int64)
    windows = 0
    for document in range(len(start) - 1):
        text = ids[start[document] : start[document + 1]]
        steps = max(len(text) - window + 1, 1)
        windows += steps
        size = 0
        for word in text[:window]:
            if word >= 0:
                size = _enter(word, 0, size, since, slot, present)
        for step in range(1, steps):
            outgoing = text[step - 1]
            incoming = text[step + window - 1]
            if outgoing >= 0 and slot[outgoing] >= 0:
                size = _leave(outgoing, step, size, since, slot, present, half)
            if incoming >= 0:
                size = _enter(incoming, step, size, since, slot, present)
        while size > 0:
            size = _leave(present[size - 1], steps, size, since, slot, present, half)
    return windows
