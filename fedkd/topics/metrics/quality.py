"""Recovery of ground-truth topics and downstream classification accuracy."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import linear_sum_assignment
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import LinearSVC

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import DataError
from fedkd.topics.metrics.diversity import TOP_K, top_words


def evaluate_recovery(topics: Float64Array, true_topics: Float64Array) -> dict[str, float]:
    """Score learned topics against true topics, matched one-to-one to maximize total overlap.

    Rows of both matrices must be distributions over one vocabulary. ``overlap`` is the mean of
    Σ_v min(β_v, β*_v) over the true topics, and ``top_overlap`` is the mean fraction of shared
    top-10 words. Unmatched true topics score 0.
    """
    shared = np.array([np.minimum(topic, true_topics).sum(axis=1) for topic in topics])
    rows, columns = linear_sum_assignment(shared, maximize=True)
    top_k = min(TOP_K, true_topics.shape[1])
    words, true_words = top_words(topics, top_k)[rows], top_words(true_topics, top_k)[columns]
    pairs = zip(words, true_words, strict=True)
    top_shared = np.array([len(np.intersect1d(a, b)) / top_k for a, b in pairs])
    return {
        "overlap": float(shared[rows, columns].sum() / len(true_topics)),
        "top_overlap": float(top_shared.sum() / len(true_topics)),
    }


def downstream_accuracy(theta: Float64Array, labels: Int64Array, splits: NDArray[np.str_]) -> float:
    """Return the test accuracy of a linear SVM trained on standardized topic proportions.

    Args:
        theta: Topic proportions, shape (num_docs, num_topics).
        labels: Class indices, shape (num_docs,). Documents labeled -1 are ignored.
        splits: 'train' or 'test' for each document.

    Raises:
        DataError: If there are fewer than two training classes or no labeled test documents.
    """
    train, test = ((splits == name) & (labels >= 0) for name in ("train", "test"))
    if not test.any() or len(np.unique(labels[train])) < 2:
        raise DataError(
            "$key must cover two training classes and at least one test document.", key="labels"
        )
    classifier = make_pipeline(StandardScaler(), LinearSVC(random_state=0, dual=False))
    classifier.fit(theta[train], labels[train])
    return float(classifier.score(theta[test], labels[test]))
