"""Score a topic model: the coherence and diversity of its topics, and their match with classes."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from sklearn.metrics import normalized_mutual_info_score
from sklearn.model_selection import PredefinedSplit, cross_val_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import LinearSVC

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.topics.metrics.coherence import C_V_WINDOW, NPMI_WINDOW, c_v, count_cooccurrences, npmi

NUM_FOLDS = 5


def score_topics(topics: Sequence[Sequence[str]], reference: Sequence[str]) -> dict[str, Any]:
    """Compute the coherence and the diversity of topics.

    Diversity is the fraction of distinct words among the top words of all topics (Dieng et al.,
    TACL 2020). Coherence is None where the reference corpus lacks a topic's words.

    Args:
        topics: The top words of each topic.
        reference: The documents on which coherence is computed, as words separated by spaces.

    Returns:
        "npmi", "c_v" and "diversity", with the "topics" and their "npmi_by_topic".

    Example:
        >>> scores = score_topics([["a", "b"], ["b", "c"]], ["a b", "c"])
        >>> scores["diversity"], round(scores["npmi_by_topic"][0], 3)
        (0.75, 1.0)
    """
    # The empty word pads the shorter topics. It never occurs, so coherence ignores it.
    vocabulary = sorted({word for topic in topics for word in topic} | {""})
    position = {word: index for index, word in enumerate(vocabulary)}
    indices = np.zeros((len(topics), max(map(len, topics))), np.int64)
    for row, topic in zip(indices, topics, strict=True):
        row[: len(topic)] = [position[word] for word in topic]
    texts = reference or [""]
    coherence = npmi(count_cooccurrences(texts, vocabulary, NPMI_WINDOW), indices)
    return {
        "npmi": _defined(coherence.mean),
        "c_v": _defined(c_v(count_cooccurrences(texts, vocabulary, C_V_WINDOW), indices).mean),
        "diversity": (len(vocabulary) - 1) / sum(map(len, topics)),
        "npmi_by_topic": [_defined(value) for value in coherence.per_topic],
        "topics": [list(topic) for topic in topics],
    }


def score_proportions(proportions: Float64Array, labels: Int64Array) -> dict[str, float]:
    """Measure how well the topics of documents agree with their classes.

    Args:
        proportions: Topic proportions of documents that the model was not trained on, shape
            (num_docs, num_topics).
        labels: Their class indices, shape (num_docs,).

    Returns:
        The "accuracy" of a linear SVM on the proportions, cross-validated on five fixed folds, and
        the normalized mutual information "nmi" of the class and the largest topic. The result is
        empty if some fold would leave fewer than two classes to train on.
    """
    folds = np.random.default_rng(0).permutation(len(labels)) % NUM_FOLDS
    if len(labels) < NUM_FOLDS or any(len(set(labels[folds != fold])) < 2 for fold in set(folds)):
        return {}
    classifier = make_pipeline(StandardScaler(), LinearSVC(random_state=0, dual=False, tol=1e-2))
    accuracies = cross_val_score(classifier, proportions, labels, cv=PredefinedSplit(folds))
    nmi = normalized_mutual_info_score(labels, proportions.argmax(axis=1))
    return {"accuracy": float(accuracies.mean()), "nmi": float(nmi)}


def _defined(value: float) -> float | None:
    return None if np.isnan(value) else float(value)
