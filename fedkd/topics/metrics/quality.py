"""How well a topic model tells classes apart, and recovers known topics."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import linear_sum_assignment
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import LinearSVC

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import DataError, expected
from fedkd.topics.metrics.diversity import TOP_K, top_words

_ON_SIMPLEX = 1e-3


@dataclass(frozen=True)
class TopicRecovery:
    """How well known topics were found, 0 to 1; a known topic without a match counts as 0.

    ``overlap`` is the mean mass Σ_v min(β_v, β*_v) that matched word distributions share,
    ``top_overlap`` the mean share of their ten first words.
    """

    overlap: float
    top_overlap: float


def evaluate_recovery(topics: Float64Array, true_topics: Float64Array) -> TopicRecovery:
    """Match topics with the true ones, one to one, so that they share as much mass as possible.

    ``topics`` (K, words) and ``true_topics`` (K*, words) are distributions over the same words; raises
    :class:`DataError` where they are not.
    """
    for name, values in (("topics", topics), ("true", true_topics)):
        if values.ndim != 2 or values.shape[1] != true_topics.shape[1] or not len(values):
            raise DataError(
                expected(
                    f"{name}.shape",
                    values.shape,
                    f"be (K, {true_topics.shape[-1]})",
                    "topics over the same vocabulary",
                )
            )
        off = float(np.abs(values.sum(axis=1) - 1).max())
        if not (values.min() >= 0 and off <= _ON_SIMPLEX):
            raise DataError(
                expected(f"{name}: largest |sum - 1|", off, "be distributions", "a softmax")
            )
    shared = np.array([np.minimum(topic, true_topics).sum(axis=1) for topic in topics])
    rows, columns = linear_sum_assignment(shared, maximize=True)
    top = min(TOP_K, true_topics.shape[1])
    first, true_first = top_words(topics, top)[rows], top_words(true_topics, top)[columns]
    pairs = zip(first, true_first, strict=True)
    top_shared = np.array([len(np.intersect1d(a, b)) / top for a, b in pairs])
    return TopicRecovery(
        float(shared[rows, columns].sum() / len(true_topics)),
        float(top_shared.sum() / len(true_topics)),
    )


def downstream_accuracy(theta: Float64Array, labels: Int64Array, splits: NDArray[np.str_]) -> float:
    """Return the test accuracy of a linear support vector machine that reads topic proportions.

    Args:
        theta: topic proportions, (documents, topics), standardized on the training documents.
        labels: classes, (documents,), -1 unknown; such documents are left out.
        splits: 'train' and 'test', (documents,).

    Raises:
        DataError: a split has no labeled document, or training shows one class only.
    """
    train, test = ((splits == name) & (labels >= 0) for name in ("train", "test"))
    if not test.any() or len(np.unique(labels[train])) < 2:
        raise DataError(
            expected(
                "labeled documents in train and test",
                (int(train.sum()), int(test.sum())),
                "hold two classes in train and one document in test",
                "a larger corpus",
            )
        )
    classifier = make_pipeline(StandardScaler(), LinearSVC(random_state=0, dual=False))
    classifier.fit(theta[train], labels[train])
    return float(classifier.score(theta[test], labels[test]))
