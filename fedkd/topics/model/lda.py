"""Latent Dirichlet allocation (Blei et al., JMLR 2003) by collapsed Gibbs sampling."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy import sparse
from scipy.special import digamma

from fedkd._utils.arrays import Float64Array
from fedkd._utils.imports import import_optional
from fedkd.errors import ModelError
from fedkd.topics.model.settings import check_num_topics

ITERATIONS = 500
FOLD_IN_STEPS = 50
_CHUNK_SIZE = 1024


@dataclass(frozen=True)
class LDA:
    """A fitted LDA model.

    Attributes:
        topics: Topic-word distributions β, shape (num_topics, vocab_size).
        alpha: Learned Dirichlet prior of the topic proportions, shape (num_topics,).
    """

    topics: Float64Array
    alpha: Float64Array

    @property
    def num_parameters(self) -> int:
        """Number of values in the topics and the prior."""
        return self.topics.size + self.alpha.size


def fit_lda(
    bags: sparse.csr_array, num_topics: int, *, seed: int, iterations: int = ITERATIONS
) -> LDA:
    """Fit LDA with tomotopy's collapsed Gibbs sampler (Griffiths & Steyvers, PNAS 2004).

    α is initialized to 0.1 and optimized by tomotopy. η is 0.01 and also smooths unseen words.

    Args:
        bags: Integer word counts, shape (num_docs, vocab_size).
        num_topics: Number of topics.
        seed: Random seed. Results are reproducible on the same CPU type.
        iterations: Number of Gibbs sweeps over the corpus.

    Raises:
        ModelError: If there are fewer words or documents than topics.
    """
    non_empty = np.flatnonzero(np.diff(bags.indptr))
    sizes = {"words": bags.shape[1], "non-empty documents": len(non_empty)}
    check_num_topics(num_topics, sizes, error_class=ModelError)
    tomotopy = import_optional("tomotopy")
    model = tomotopy.LDAModel(k=num_topics, alpha=0.1, eta=0.01, seed=seed % 2**31)
    words = np.repeat(bags.indices, bags.data.astype(np.int64)).astype(str)
    ends = np.cumsum(bags.sum(axis=1).astype(np.int64))
    for row in non_empty:
        model.add_doc(words[ends[row - 1] if row else 0 : ends[row]].tolist())
    # The default scheme partitions the vocabulary across workers, which a single one does not need.
    model.train(iterations, workers=1, parallel=tomotopy.ParallelScheme.NONE)
    return LDA(_topic_distributions(model, bags.shape[1]), np.asarray(model.alpha, np.float64))


def fold_in(bags: sparse.csr_array, topics: Float64Array, alpha: Float64Array) -> Float64Array:
    """Infer topic proportions of new documents with fixed topics, shape (num_docs, num_topics).

    Returns the variational posterior mean (Blei et al. 2003, equations 6 and 7) after 50 updates.
    Inference is deterministic and independent for each document.

    Args:
        bags: Word counts, shape (num_docs, vocab_size).
        topics: Word probabilities of each topic, shape (num_topics, vocab_size).
        alpha: Parameters of the Dirichlet prior, shape (num_topics,).
    """
    theta = np.empty((bags.shape[0], len(alpha)))
    for start in range(0, bags.shape[0], _CHUNK_SIZE):
        chunk = sparse.csr_array(bags[start : start + _CHUNK_SIZE])
        rows = np.repeat(np.arange(chunk.shape[0]), np.diff(chunk.indptr))
        words = topics.T[chunk.indices]
        gamma = alpha + chunk.sum(axis=1)[:, None] / len(alpha)
        for _ in range(FOLD_IN_STEPS):
            weight = np.exp(digamma(gamma) - digamma(gamma.sum(axis=1, keepdims=True)))
            norm = np.einsum("nk,nk->n", weight[rows], words)
            ratio = sparse.csr_array(
                (chunk.data / np.maximum(norm, 1e-300), chunk.indices, chunk.indptr), chunk.shape
            )
            gamma = alpha + weight * (ratio @ topics.T)
        theta[start : start + _CHUNK_SIZE] = gamma / gamma.sum(axis=1, keepdims=True)
    return theta


def _topic_distributions(model: Any, vocab_size: int) -> Float64Array:
    columns = np.array([int(word) for word in model.used_vocabs])
    counts = np.asarray(model.get_count_by_topics(), np.float64)[:, None]
    observed = np.array([model.get_topic_word_dist(k) for k in range(model.k)], np.float64)
    # tomotopy smooths only the observed words with η. Extend that to the whole vocabulary.
    topics = np.full((model.k, vocab_size), model.eta)
    topics[:, columns] = observed * (counts + len(columns) * model.eta)
    distributions: Float64Array = topics / topics.sum(axis=1, keepdims=True)
    return distributions
