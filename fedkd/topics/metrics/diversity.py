"""How different topics are from one another."""

from __future__ import annotations

import numpy as np

from fedkd._utils.arrays import FloatArray, Int64Array, IntegerArray
from fedkd.errors import DataError, expected

TOP_K = 10


def top_words(topics: FloatArray, top_k: int = TOP_K) -> Int64Array:
    """Return the numbers of each topic's highest-ranked words, (topics, top), best first.

    ``topics`` (topics, words) are weights; of equal words the earlier one comes first. Raises
    :class:`DataError` for fewer words than ``top_k``.
    """
    if topics.ndim != 2 or topics.shape[1] < top_k or top_k < 1:
        raise DataError(
            expected(
                "topics.shape",
                topics.shape,
                f"be (K, V) with V >= {top_k}",
                "a larger vocabulary or fewer top words",
            )
        )
    return np.argsort(-topics, axis=1, kind="stable")[:, :top_k].astype(np.int64)


def diversity(topics: IntegerArray, top_k: int = TOP_K) -> float:
    """Return topic diversity: the share of different words among all topics' first ``top_k`` words.

    Dieng et al., "Topic Modeling in Embedding Spaces", TACL 2020. ``topics`` (K, >= top) are word
    numbers, best first; 1 where no word is shared, 1/K where all topics are one.
    """
    words = _first(topics, top_k)
    return len(np.unique(words)) / words.size


def irbo(topics: IntegerArray, top_k: int = TOP_K, p: float = 0.9) -> float:
    """Return inverted rank-biased overlap, 1 − its mean over all pairs of topics.

    Bianchi et al., "Pre-training is a Hot Topic", ACL 2021. Overlap is the extrapolated one of
    Webber et al., TOIS 2010, equation 32, at depth ``top_k``:
    X_k/k · p^k + (1 - p)/p · Σ_d X_d/d · p^d, X_d being the words that two lists share among their
    first d. 1 where no word is shared, 0 where all topics list the same words in the same order.
    Raises :class:`DataError` for fewer than two topics or p outside (0, 1).
    """
    words = _first(topics, top_k)
    if len(words) < 2:
        raise DataError(expected("topics", len(words), "be at least 2", "more topics"))
    if not 0 < p < 1:
        raise DataError(expected("p", p, "lie between 0 and 1", "p = 0.9"))
    different, column = np.unique(words, return_inverse=True)
    column = column.reshape(words.shape)
    occurrence = np.zeros((len(words), len(different)))
    first, second = np.triu_indices(len(words), 1)
    overlap = np.zeros(len(first))
    for depth in range(1, top_k + 1):
        occurrence[np.arange(len(words)), column[:, depth - 1]] = 1
        agreement = (occurrence @ occurrence.T)[first, second] / depth
        overlap += (1 - p) / p * agreement * p**depth
    overlap += agreement * p**top_k
    return float(1 - overlap.mean())


def _first(topics: IntegerArray, top_k: int) -> IntegerArray:
    if topics.ndim != 2 or not len(topics) or topics.shape[1] < top_k or top_k < 1:
        raise DataError(
            expected(
                "topics.shape",
                topics.shape,
                f"be (K, n) with n >= {top_k} words",
                f"top_words(beta, {top_k})",
            )
        )
    return topics[:, :top_k]
