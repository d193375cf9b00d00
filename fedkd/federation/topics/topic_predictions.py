"""Compute, encode and decode the predictions that a topic teacher sends to the server."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fedkd._utils.arrays import Float32Array, GenericArray, softmax
from fedkd.federation.protocol.topic_encoding import (
    TOP_WORDS,
    decode_top_k,
    encode_top_k,
    mean_distribution,
)
from fedkd.federation.releases.topics import MAX_LOG_VARIANCE
from fedkd.topics.method import TopicQuery
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.model.inference import infer_posterior, topic_word_scores, word_distributions
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork

NamedArrays = dict[str, GenericArray]


def predict_for_query(
    network: TopicNetwork,
    documents: DocumentInputs,
    query: TopicQuery,
    *,
    samples: int,
    top_k: int | None,
    seed: int,
) -> tuple[NamedArrays, NamedArrays]:
    """Compute and encode a teacher's predictions on the public documents.

    Args:
        network: Trained teacher.
        documents: Public documents.
        query: Type and temperature of the word distributions.
        samples: Number of posterior samples averaged per distribution.
        top_k: Number of words sent per document, or None for all.
        seed: Random seed for sampling.

    Returns:
        The summary (background distribution, top words and mean topic proportions), and the
        posterior and word distribution of each document.
    """
    mean, log_variance = infer_posterior(network, documents)
    log_variance = np.clip(log_variance, -MAX_LOG_VARIANCE, MAX_LOG_VARIANCE)
    words = word_distributions(
        network,
        mean,
        log_variance,
        samples=samples,
        seed=seed,
        temperature=query.temperature,
        normalized=query.soft_label == "bn",
    )
    background = mean_distribution(words)
    summary: NamedArrays = {
        "background": background,
        "mass": softmax(mean).mean(axis=0).astype(np.float32),
        "top_words": top_words(topic_word_scores(network), TOP_WORDS).astype(np.uint16),
    }
    arrays: NamedArrays = {
        "mean": mean.astype(np.float16),
        "log_variance": log_variance.astype(np.float16),
    }
    if top_k is None:
        arrays["words"] = words.astype(np.float16)
    else:
        arrays |= encode_top_k(words, background, top_k)
    return summary, arrays


def decode_word_probs(arrays: Mapping[str, GenericArray], background: Float32Array) -> Float32Array:
    """Decode dense or top-k word distributions, shape (num_docs, vocab_size).

    Args:
        arrays: Dense ``words`` of shape (num_docs, vocab_size), or the arrays of the top-k
            encoding, with one row per document.
        background: Distribution that fills in the omitted words, shape (vocab_size,).
    """
    if "words" in arrays:
        words = np.asarray(arrays["words"], np.float32)
        distributions: Float32Array = words / words.sum(axis=1, keepdims=True)
        return distributions
    return decode_top_k(arrays, background)
