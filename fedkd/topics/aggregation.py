"""Streaming aggregation of topic teachers' predictions."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
from scipy.sparse import csr_array

from fedkd._utils.arrays import BoolArray, Float64Array, FloatArray
from fedkd.errors import QuorumError
from fedkd.topics.alignment import standardize
from fedkd.topics.method import TopicWeights
from fedkd.topics.model.inference import NUM_DRAWS, expected_proportions, log_likelihoods

TINY, EPS, PROB_FLOOR = 1e-300, 1e-12, 1e-9
MIN_EXPONENT = -600.0  # Keeps likelihood weights from underflowing to zero.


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

    def proportions(self, temperature: float, seed: int) -> Float64Array:
        """Estimate (num_docs, num_topics) proportions from the teachers' averaged posterior."""
        generator = np.random.default_rng(seed)
        noise = (generator.standard_normal(self.mean.shape) for _ in range(NUM_DRAWS))
        log_variance = 2 * np.log(np.maximum(self.std, EPS) / temperature)
        return expected_proportions(self.mean / temperature, log_variance, noise)


class TopicAggregator:
    """Running weighted sums of predictions, with memory independent of the number of teachers.

    Averaging is lossless for training because Σ w_n CE(q_n, p) = CE(Σ w_n q_n, p) and
    Σ w_n W₂²(N_n, S) = W₂²(barycenter, S) + constant. Weights are normalized over the teachers that
    replied or, for latents, over those that have the topic.
    """

    def __init__(self, num_documents: int, vocab_size: int, num_topics: int = 0) -> None:
        self._weight = np.zeros(num_documents)
        self._words = np.zeros((num_documents, vocab_size))
        self._coverage, self._mean, self._std = np.zeros((3, num_documents, num_topics))

    def add(
        self,
        weight: Float64Array,
        words: FloatArray,
        mean: Float64Array | None = None,
        std: Float64Array | None = None,
        covered: BoolArray | None = None,
    ) -> None:
        """Add one teacher's predictions to the running weighted sums.

        Args:
            weight: Non-negative weight of the teacher for each document, shape (num_docs,).
            words: Word distributions, shape (num_docs, vocab_size).
            mean: Posterior means aligned to the student's topics, shape (num_docs, num_topics).
            std: Posterior standard deviations, with the shape of ``mean``.
            covered: Mask of the topics that the teacher has, shape (num_topics,). Defaults to all.
        """
        w = weight[:, None]
        self._words += w * words
        self._weight += weight
        if mean is None or std is None:
            return
        present = np.ones(mean.shape[1], bool) if covered is None else covered
        self._coverage += w * present
        self._mean += w * np.where(present, mean, 0)
        self._std += w * np.where(present, std, 0)

    def consensus(self) -> TopicConsensus:
        """Average the teachers' predictions, or raise ``QuorumError`` if a document has none."""
        if missing := int((self._weight <= 0).sum()):
            raise QuorumError(
                f"No teacher sent a prediction for {missing} public documents.",
                code="missing_predictions",
                hint="Increase `clients.quorum`.",
            )
        coverage = np.maximum(self._coverage, TINY)
        return TopicConsensus(
            word_probs=self._words / self._weight[:, None],
            mean=self._mean / coverage,
            std=self._std / coverage,
            covered=self._coverage.sum(axis=0) > 0,
        )


def document_weights(
    kind: TopicWeights, words: FloatArray, bags: csr_array, *, size: float
) -> Float64Array:
    """Return a teacher's unnormalized weight for each public document, shape (num_docs,).

    Args:
        kind: ``uniform`` gives 1, ``size`` gives ``size``, and ``likelihood`` multiplies ``size``
            by exp(mean log-likelihood per token) of the document under the teacher.
        words: The teacher's word distributions, shape (num_docs, vocab_size).
        bags: Word counts of the public documents, shape (num_docs, vocab_size).
        size: Number of private documents of the client.
    """
    if kind != "likelihood":
        return np.full(len(words), size if kind == "size" else 1, np.float64)
    total = log_likelihoods(np.maximum(words, PROB_FLOOR), bags)
    length = np.maximum(np.asarray(bags.sum(axis=1)), 1)
    likelihood: Float64Array = np.exp(np.maximum(total / length, MIN_EXPONENT))
    return size * likelihood
