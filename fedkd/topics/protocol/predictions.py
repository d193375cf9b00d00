"""A teacher's answer to a query, as the arrays that leave a client."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fedkd._utils.arrays import Float32Array, GenericArray, softmax
from fedkd.topics.method import TopicQuery
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.model.inference import infer_posterior, topic_word_scores, word_distributions
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.protocol.encoding import (
    TopWords,
    compression_error,
    decode_top_k,
    encode_top_k,
    mean_distribution,
)
from fedkd.topics.protocol.release import MAX_LOG_VARIANCE
from fedkd.topics.protocol.vocabulary import TOP_WORDS

NamedArrays = dict[str, GenericArray]


def predict_for_query(
    network: TopicNetwork,
    documents: DocumentInputs,
    query: TopicQuery,
    *,
    samples: int,
    top_k: int | None,
    seed: int,
) -> tuple[NamedArrays, NamedArrays, dict[str, float]]:
    """Return what a teacher says of the public documents, encoded.

    Args:
        network: the trained teacher.
        documents: the public documents.
        query: temperature and kind of the word distributions.
        samples: draws of topic proportions behind a distribution.
        top_k: words sent of each distribution; None sends all.
        seed: of the draws.

    Returns:
        The summary (background, each topic's first words and its share of the documents); the rows
        (posterior and word distribution of each document); and the :func:`.compression_error`.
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
    rows: NamedArrays = {
        "mean": mean.astype(np.float16),
        "log_variance": log_variance.astype(np.float16),
    }
    if top_k is None:
        rows["words"] = words.astype(np.float16)
    else:
        top = encode_top_k(words, background, top_k)
        rows |= {"ids": top.ids, "codes": top.codes, "range": top.range}
    return summary, rows, compression_error(words, decode_word_probs(rows, background))


def decode_word_probs(arrays: Mapping[str, GenericArray], background: Float32Array) -> Float32Array:
    """Return the word distributions (documents, words) float32 in the rows of an answer."""
    if "words" in arrays:
        words = np.asarray(arrays["words"], np.float32)
        distributions: Float32Array = words / words.sum(axis=1, keepdims=True)
        return distributions
    top = TopWords(
        np.asarray(arrays["ids"], np.uint16),
        np.asarray(arrays["codes"], np.uint8),
        np.asarray(arrays["range"], np.float16),
    )
    return decode_top_k(top, background)
