"""The ways to fit a client's topic model. Each returns the model, if any, and its metrics."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import FloatArray
from fedkd.topics.model.factory import fit_topic_model, train_model
from fedkd.topics.model.inference import TopicModel
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.settings import TopicModelSettings
from fedkd.topics.word_queries import affordable_topics

FittedTeacher = tuple[TopicModel | None, dict[str, float]]
FitTeacher = Callable[..., FittedTeacher]


def fit_affordable_model(
    settings: TopicModelSettings, documents: DocumentInputs, *, seed: int, progress: str
) -> FittedTeacher:
    """Fit as many topics as the documents support, if that is two. No data makes this fail.

    Args:
        settings: Type, architecture and training settings, with the largest number of topics.
        documents: Training documents.
        seed: Random seed for initialization and training.
        progress: Title of the progress bar.
    """
    num_topics = affordable_topics(documents.bags, settings.num_topics)
    if num_topics < 2:
        return None, {}
    settings = replace(settings, num_topics=num_topics)
    return fit_topic_model(settings, documents, seed=seed, progress=progress), {}


def fit_network(
    settings: TopicModelSettings,
    documents: DocumentInputs,
    beta: FloatArray | None = None,
    *,
    seed: int,
    progress: str,
) -> FittedTeacher:
    """Fit a network that predicts only the words in the documents.

    Args:
        settings: Architecture and training settings.
        documents: Training documents.
        beta: Initial topic-word weights, shape (num_topics, vocab_size).
        seed: Random seed for initialization and training.
        progress: Title of the progress bar.

    Raises:
        DataError: If there are fewer non-empty documents or words than topics.
    """
    support = np.asarray(documents.bags.sum(axis=0)) > 0
    network, history = train_model(
        settings, documents, seed=seed, support=support, beta=beta, progress=progress
    )
    return network, {
        "num_empty_docs": int((np.diff(documents.bags.indptr) == 0).sum()),
        "num_topics": settings.num_topics,
        "vocab_size": int(network.support.sum()),
        **history[-1],
    }
