"""Latent Dirichlet allocation (Blei et al., JMLR 2003), a reference for neural topic models."""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy import sparse
from scipy.special import digamma

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ModelError, expected

ITERATIONS, FOLD_IN_STEPS = 500, 50
_BLOCK = 1024


@dataclass(frozen=True)
class LDA:
    """A fitted model.

    Attributes:
        topics: topic-word distributions β, (topics, words), rows sum to 1.
        alpha: Dirichlet parameters of the topic proportions θ as learned, (topics,).
    """

    topics: Float64Array
    alpha: Float64Array


def fit_lda(
    bags: sparse.csr_array, num_topics: int, *, seed: int, iterations: int = ITERATIONS
) -> LDA:
    """Fit with tomotopy by collapsed Gibbs sampling (Griffiths & Steyvers, PNAS 2004).

    α starts at 0.1 and is optimized as tomotopy does, η is 0.01. Words that no document holds have
    the mass that η gives them.

    Args:
        bags: whole word counts, (documents, words).
        num_topics: how many topics.
        seed: the same one gives the same topics on one kind of processor.
        iterations: sweeps over the corpus.

    Raises:
        ModelError: tomotopy is missing, or there are fewer words or documents than topics.
    """
    _check(bags, num_topics)
    tomotopy = _tomotopy()
    model = tomotopy.LDAModel(k=num_topics, alpha=0.1, eta=0.01, seed=seed % 2**31)
    words = np.repeat(bags.indices, bags.data.astype(np.int64)).astype(str)
    ends = np.cumsum(bags.sum(axis=1).astype(np.int64))
    for row in np.flatnonzero(np.diff(bags.indptr)):
        model.add_doc(words[ends[row - 1] if row else 0 : ends[row]].tolist())
    # The default scheme splits the vocabulary among workers; with one there is nothing to split.
    model.train(iterations, workers=1, parallel=tomotopy.ParallelScheme.NONE)
    return LDA(_topic_distributions(model, bags.shape[1]), np.asarray(model.alpha, np.float64))


def fold_in(bags: sparse.csr_array, topics: Float64Array, alpha: Float64Array) -> Float64Array:
    """Return topic proportions (documents, topics) of further documents, the topics held fixed.

    The mean of the variational posterior (Blei et al. 2003, equations 6 and 7) after 50 updates
    from the prior; nothing is drawn, so a document's proportions do not depend on the others.
    """
    theta = np.empty((bags.shape[0], len(alpha)))
    for start in range(0, bags.shape[0], _BLOCK):
        block = sparse.csr_array(bags[start : start + _BLOCK])
        rows = np.repeat(np.arange(block.shape[0]), np.diff(block.indptr))
        words = topics.T[block.indices]
        gamma = alpha + block.sum(axis=1)[:, None] / len(alpha)
        for _ in range(FOLD_IN_STEPS):
            weight = np.exp(digamma(gamma) - digamma(gamma.sum(axis=1, keepdims=True)))
            norm = np.einsum("nk,nk->n", weight[rows], words)
            ratio = sparse.csr_array(
                (block.data / np.maximum(norm, 1e-300), block.indices, block.indptr), block.shape
            )
            gamma = alpha + weight * (ratio @ topics.T)
        theta[start : start + _BLOCK] = gamma / gamma.sum(axis=1, keepdims=True)
    return theta


def _topic_distributions(model: Any, vocab_size: int) -> Float64Array:
    columns = np.array([int(word) for word in model.used_vocabs])
    counts = np.asarray(model.get_count_by_topics(), np.float64)[:, None]
    occurring = np.array([model.get_topic_word_dist(k) for k in range(model.k)], np.float64)
    # tomotopy spreads η over the words that occur; here it is spread over the whole vocabulary.
    topics = np.full((model.k, vocab_size), model.eta)
    topics[:, columns] = occurring * (counts + len(columns) * model.eta)
    distributions: Float64Array = topics / topics.sum(axis=1, keepdims=True)
    return distributions


def _tomotopy() -> Any:
    try:
        return importlib.import_module("tomotopy")
    except ImportError as error:
        raise ModelError(
            expected("model", "lda", "find the package tomotopy", "pip install 'fedkd[topics]'")
        ) from error


def _check(bags: sparse.csr_array, num_topics: int) -> None:
    if num_topics < 2:
        raise ModelError(expected("num_topics", num_topics, "be at least 2", "num_topics = 10"))
    documents = int((np.diff(bags.indptr) > 0).sum())
    for count, unit in ((bags.shape[1], "words"), (documents, "documents with words")):
        if num_topics > count:
            raise ModelError(
                expected(
                    "topics",
                    num_topics,
                    f"be at most the number of {unit}, {count}",
                    "fewer topics or a larger corpus",
                )
            )
    if (bags.data != np.floor(bags.data)).any() or (bags.data < 1).any():
        low = float(bags.data.min())
        raise ModelError(
            expected("bags: smallest entry", low, "be whole counts of at least 1", "raw counts")
        )
