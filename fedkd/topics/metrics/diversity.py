"""Topic diversity metrics."""

from __future__ import annotations

import numpy as np

from fedkd._utils.arrays import FloatArray, Int64Array, IntegerArray
from fedkd.errors import DataError

TOP_K = 10


def top_words(topics: FloatArray, top_k: int = TOP_K) -> Int64Array:
    """Return the indices of each topic's highest-scoring words, shape (num_topics, top_k).

    ``topics`` contains word scores, shape (num_topics, vocab_size). Ties go to the lower index.

    Raises:
        DataError: If there are no topics, or fewer words than ``top_k``.
    """
    if topics.ndim != 2 or not len(topics) or topics.shape[1] < top_k or top_k < 1:
        raise DataError(
            f"Cannot take the top {top_k} words per topic from an array of shape $value.",
            key="topics.shape",
            value=topics.shape,
        )
    return np.argsort(-topics, axis=1, kind="stable")[:, :top_k].astype(np.int64)


def diversity(topics: IntegerArray) -> float:
    """Return the fraction of unique words among the top words of all topics.

    See Dieng et al., "Topic Modeling in Embedding Spaces", TACL 2020. Ranges from 1 / num_topics
    (identical topics) to 1.

    Args:
        topics: Ranked word indices from :func:`top_words`, shape (num_topics, top_k).
    """
    return len(np.unique(topics)) / topics.size


def near_duplicates(topics: IntegerArray) -> float:
    """Return the fraction of topics that share at least half of their top words with another.

    Args:
        topics: Ranked word indices from :func:`top_words`, shape (num_topics, top_k).

    Example:
        >>> near_duplicates(np.array([[0, 1], [1, 2], [3, 4], [5, 6]]))
        0.5
    """
    shared = (topics[:, None, :, None] == topics[None, :, None, :]).sum(axis=(2, 3))
    np.fill_diagonal(shared, 0)
    return float((2 * shared.max(axis=1) >= topics.shape[1]).mean())
