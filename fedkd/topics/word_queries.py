"""Distill topic models without documents: query with words, and train on pseudo-documents.

A teacher responds to the query "which words accompany *w*?" for every word of a shared vocabulary.
Responses do not depend on the type of the teacher, nor on the number or order of its topics, so
they can be summed over clients. ``docs/methods/topics.md`` has the equations.

Example:
    >>> assignments = np.array([[1.0, 0.0], [1.0, 0.0], [0.0, 1.0]])
    >>> responses = word_query_responses(assignments, np.array([3.0, 1.0, 2.0]))
    >>> responses
    array([[2.25, 0.75, 0.  ],
           [0.75, 0.25, 0.  ],
           [0.  , 0.  , 2.  ]])
    >>> sample_pseudo_documents(responses, 100, np.random.default_rng(0)).shape
    (100, 3)
"""

from __future__ import annotations

import numpy as np
from scipy.sparse import csr_array

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.errors import DataError
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.model.inference import TopicModel, topic_word_scores
from fedkd.topics.model.lda import LDA

# These defaults were chosen on the validation splits of 20 Newsgroups and BBC News.
SHARPNESS = 3
DOCUMENT_LENGTH = 60
NUM_RESTARTS = 3
MIN_DOCUMENTS_PER_TOPIC = 10  # A topic of fewer documents is unreliable, and summarizes them.
NEURAL_TEMPERATURE = 0.3
_EM_STEPS = 20
_EPSILON = 1e-12


def affordable_topics(bags: csr_array, num_topics: int) -> int:
    """Return ``num_topics``, capped for one teacher. Below 2, it only has word counts.

    Args:
        bags: The teacher's word counts, shape (num_docs, vocab_size).
        num_topics: The configured number of topics.
    """
    num_documents = np.count_nonzero(np.diff(bags.indptr))
    num_words = len(np.unique(bags.indices))
    return min(num_topics, int(num_documents) // MIN_DOCUMENTS_PER_TOPIC, num_words)


def assign_words(model: TopicModel | None, counts: Float64Array) -> Float64Array:
    """Return the probability of each topic given a word, shape (vocab_size, num_topics).

    Args:
        model: A trained teacher, or None for a single topic that contains all words.
        counts: Number of occurrences of each word in its documents, shape (vocab_size,).
    """
    if model is None or not counts.any():
        return np.ones((len(counts), 1))
    if not isinstance(model, LDA):
        # A network's logits are normalized per word, so they already compare topics.
        logits = np.asarray(topic_word_scores(model).T, np.float64)
        return softmax(np.where(np.isfinite(logits), logits, 0) / NEURAL_TEMPERATURE)
    assignments = _normalize(model.topics.T)
    for _ in range(_EM_STEPS):  # Bayes' rule needs the size of each topic.
        assignments = _normalize(model.topics.T * (counts @ assignments))
    return assignments


def word_query_responses(assignments: Float64Array, counts: Float64Array) -> Float64Array:
    """Predict the words that accompany each word, weighted by its count.

    Row w is counts[w] Σ_t q(t | w) p(v | t). Here p(v | t) ∝ counts[v] p(t | v), and
    q(t | w) ∝ p(t | w)³ is sharpened so that a response is mostly about one topic.

    Args:
        assignments: Topic probabilities p(t | w), shape (vocab_size, num_topics).
        counts: Weight of each word, shape (vocab_size,). A zero gives a zero row and column.

    Returns:
        The responses, shape (vocab_size, vocab_size). Their rows sum to ``counts``.
    """
    topics = _normalize(assignments.T * counts)
    responses: Float64Array = (counts[:, None] * _normalize(assignments**SHARPNESS)) @ topics
    return responses


def word_counts_only(responses: Float64Array) -> Float64Array:
    """Sum the responses over queries, shape (1, vocab_size), which keeps only word frequencies."""
    total: Float64Array = responses.sum(axis=0, keepdims=True)
    return total


def sample_pseudo_documents(
    responses: Float64Array, num_documents: int, generator: np.random.Generator
) -> csr_array:
    """Draw a query by its weight for each document, then 60 words from its response.

    Args:
        responses: Summed non-negative responses, shape (num_queries, vocab_size).
        num_documents: Number of documents.
        generator: Source of randomness.

    Returns:
        Word counts, float32 of shape (num_documents, vocab_size).

    Raises:
        DataError: If all responses are zero.
    """
    weights = responses.sum(axis=1)
    if not weights.any():
        raise empty_responses_error()
    repeats = generator.multinomial(num_documents, weights / weights.sum())
    words = np.concatenate(
        [
            generator.choice(len(response), count * DOCUMENT_LENGTH, p=response / weight)
            for response, weight, count in zip(responses, weights, repeats, strict=True)
            if count
        ]
    )
    rows = np.repeat(generator.permutation(num_documents), DOCUMENT_LENGTH)
    shape = (num_documents, responses.shape[1])
    return csr_array((np.ones(len(words), np.float32), (rows, words)), shape)


def response_npmi(responses: Float64Array, model: TopicModel) -> float:
    """Return the NPMI of a model's top words, with the responses as co-occurrence counts.

    This needs no documents, so the server can select among students with it.

    Args:
        responses: Summed non-negative responses, shape (vocab_size, vocab_size).
        model: A topic model over the same vocabulary.
    """
    top = top_words(topic_word_scores(model))
    first, second = (top[:, column] for column in np.triu_indices(top.shape[1], 1))
    total = 2 * responses.sum()
    joint = (responses[first, second] + responses[second, first]) / total + _EPSILON
    marginal = (responses.sum(axis=0) + responses.sum(axis=1)) / total + np.sqrt(_EPSILON)
    return float(np.mean(np.log(joint / marginal[first] / marginal[second]) / -np.log(joint)))


def empty_responses_error() -> DataError:
    """Build the error for clients that withhold every word."""
    return DataError(
        "No client has a vocabulary word in enough documents, so all responses are empty.",
        code="empty_answers",
        hint="Add documents, or lower `topics.vocabulary.min_client_df`.",
    )


def _normalize(values: Float64Array) -> Float64Array:
    """Scale each row to sum to 1, unless it is zero."""
    totals = values.sum(axis=1, keepdims=True)
    normalized: Float64Array = values / np.where(totals > 0, totals, 1)
    return normalized
