"""Downstream classification accuracy of topic proportions."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import LinearSVC

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import DataError

NUM_FOLDS = 5


def downstream_accuracy(theta: Float64Array, labels: Int64Array, splits: NDArray[np.str_]) -> float:
    """Return the test accuracy of a linear SVM trained on standardized topic proportions.

    Args:
        theta: Topic proportions, shape (num_docs, num_topics).
        labels: Class indices, shape (num_docs,). Documents labeled -1 are ignored.
        splits: 'train' or 'test' for each document, shape (num_docs,).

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


def cross_validated_accuracy(theta: Float64Array, labels: Int64Array) -> float:
    """Return the five-fold cross-validated :func:`downstream_accuracy`, on fixed random folds.

    Args:
        theta: Topic proportions, shape (num_docs, num_topics).
        labels: Class indices, shape (num_docs,).

    Raises:
        DataError: If a fold is empty or leaves fewer than two classes to train on.
    """
    folds = np.random.default_rng(0).permutation(len(labels)) % NUM_FOLDS
    splits = (np.where(folds == fold, "test", "train") for fold in range(NUM_FOLDS))
    return float(np.mean([downstream_accuracy(theta, labels, split) for split in splits]))
