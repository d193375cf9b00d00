"""Streaming aggregation of topic teachers' predictions."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, FloatArray
from fedkd.topics.alignment import standardize

EPS = 1e-12


@dataclass(frozen=True)
class TopicConsensus:
    """Weighted average of the teachers' predictions for each public document.

    Attributes:
        word_probs: Mean word distribution Σ w_n q_n, shape (num_docs, vocab_size).
        mean: Mean Σ w_n μ_n of the Wasserstein barycenter of the Gaussian posteriors, shape
            (num_docs, num_topics).
        std: Standard deviation Σ w_n σ_n of the barycenter, shape (num_docs, num_topics).
        covered: Mask of the topics that at least one teacher has, shape (num_topics,).
    """

    word_probs: Float64Array
    mean: Float64Array
    std: Float64Array
    covered: BoolArray

    def standardized(self) -> TopicConsensus:
        """Return a copy with posterior means standardized and log stds centered per topic.

        Averaging shrinks the variance of the latents, which the student's batch norm cannot
        reproduce. The irreducible part of the W₂² loss would then distort the student's topics.
        """
        mean, log_std = standardize(self.mean, np.log(np.maximum(self.std, EPS)))
        return replace(self, mean=mean, std=np.exp(log_std))


class TopicAggregator:
    """Running weighted sums of predictions, with memory independent of the number of teachers.

    Averaging is lossless for training because Σ w_n CE(q_n, p) = CE(Σ w_n q_n, p) and
    Σ w_n W₂²(N_n, S) = W₂²(barycenter, S) + constant. Weights are normalized over the teachers that
    replied or, for latents, over those that have the topic.
    """

    def __init__(self, num_documents: int, vocab_size: int, num_topics: int = 0) -> None:
        self._weight = 0.0
        self._coverage = np.zeros(num_topics)
        self._words = np.zeros((num_documents, vocab_size))
        self._mean, self._std = np.zeros((2, num_documents, num_topics))

    def add(
        self,
        weight: float,
        words: FloatArray,
        mean: Float64Array | None = None,
        std: Float64Array | None = None,
        covered: BoolArray | None = None,
    ) -> None:
        """Add one teacher's predictions to the running weighted sums.

        Args:
            weight: Positive weight of the teacher.
            words: Word distributions, shape (num_docs, vocab_size).
            mean: Posterior means aligned to the student's topics, shape (num_docs, num_topics).
            std: Posterior standard deviations, with the shape of ``mean``.
            covered: Mask of the topics that the teacher has, shape (num_topics,). Defaults to all.
        """
        w = np.float64(weight)
        self._words += w * words
        self._weight += weight
        if mean is None or std is None:
            return
        present = np.ones(mean.shape[1], bool) if covered is None else covered
        self._coverage += w * present
        self._mean += w * np.where(present, mean, 0)
        self._std += w * np.where(present, std, 0)

    def consensus(self) -> TopicConsensus:
        """Average the predictions of the teachers added so far."""
        coverage = np.maximum(self._coverage, EPS)
        return TopicConsensus(
            word_probs=self._words / self._weight,
            mean=self._mean / coverage,
            std=self._std / coverage,
            covered=self._coverage > 0,
        )
