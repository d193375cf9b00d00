"""The teachers' answers brought together, one by one, in memory that does not grow with them."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
from scipy.sparse import csr_array

from fedkd._utils.arrays import BoolArray, Float64Array, FloatArray
from fedkd.errors import QuorumError, expected
from fedkd.topics.method import TopicWeights
from fedkd.topics.model.inference import NUM_DRAWS, expected_proportions, log_likelihoods

TINY, EPS, PROB_FLOOR = 1e-300, 1e-12, 1e-9
MIN_EXPONENT = -600.0  # exp of less is 0, and a document must keep a weight


@dataclass(frozen=True)
class TopicConsensus:
    """What all teachers together say of each document.

    Attributes:
        word_probs: mean word distribution Σ w_n q_n, (documents, words).
        mean: of the Wasserstein barycenter of the Gaussian posteriors, Σ w_n μ_n, (documents,
            topics).
        std: of the barycenter, Σ w_n σ_n, (documents, topics).
        covered: topics that at least one teacher has, (topics,).
    """

    word_probs: Float64Array
    mean: Float64Array
    std: Float64Array
    covered: BoolArray

    def standardized(self) -> TopicConsensus:
        """Return it with latents of mean 0 and deviation 1, and log deviations of mean 0, a topic.

        Averages of latents vary less than each did, and the student's batch norm cannot follow
        them there: the part of W₂² that stays then pulls on its topics for nothing.
        """
        log_std = np.log(np.maximum(self.std, EPS))
        return replace(
            self,
            mean=(self.mean - self.mean.mean(axis=0)) / np.maximum(self.mean.std(axis=0), EPS),
            std=np.exp(log_std - log_std.mean(axis=0)),
        )

    def proportions(self, temperature: float, seed: int) -> Float64Array:
        """Return E softmax(z/T) for z from the barycenter, over 10 draws, (documents, topics)."""
        generator = np.random.default_rng(seed)
        noise = (generator.standard_normal(self.mean.shape) for _ in range(NUM_DRAWS))
        log_variance = 2 * np.log(np.maximum(self.std, EPS) / temperature)
        return expected_proportions(self.mean / temperature, log_variance, noise)


class TopicAggregator:
    """Running sums over the teachers; O(words + 3·topics) numbers a document, however many answer.

    It rests on two identities: Σ w_n CE(q_n, p) = CE(Σ w_n q_n, p), and Σ w_n W₂²(N_n, S) =
    W₂²(barycenter, S) + a constant, with weights that sum to one over the teachers that answered
    (for latents: over those that have the topic).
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
        """Add one teacher's answer.

        Args:
            weight: how much it counts on each document, (documents,), not negative.
            words: its word distributions, (documents, words).
            mean: of its posterior on the student's topics, (documents, topics), None without.
            std: deviations of its posterior, (documents, topics).
            covered: topics that it has, (topics,); all of them where None.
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
        """Return the weighted means; raises :class:`QuorumError` for an unanswered document."""
        unanswered = int((self._weight <= 0).sum())
        if unanswered:
            raise QuorumError(
                expected("documents without an answer", unanswered, "be 0", "a larger quorum")
            )
        coverage = np.maximum(self._coverage, TINY)
        mean, std = self._mean / coverage, self._std / coverage
        return TopicConsensus(
            word_probs=self._words / self._weight[:, None],
            mean=mean,
            std=std,
            covered=self._coverage.sum(axis=0) > 0,
        )


def document_weights(
    kind: TopicWeights, words: FloatArray, bags: csr_array, *, size: float
) -> Float64Array:
    """Return how much one teacher counts on each public document, (documents,), not normalized.

    Args:
        kind: ``uniform``: 1. ``size``: documents of the client. ``likelihood``: size times
            exp(mean log-likelihood per word of the public text under q).
        words: the teacher's word distributions q, (documents, words).
        bags: word counts of the public documents, (documents, words).
        size: private documents of the client.
    """
    ones = np.ones(len(words))
    match kind:
        case "uniform":
            return ones
        case "size":
            return size * ones
        case "likelihood":
            total = log_likelihoods(np.maximum(words, PROB_FLOOR), bags)
            length = np.maximum(np.asarray(bags.sum(axis=1)), 1)
            fit: Float64Array = np.exp(np.maximum(total / length, MIN_EXPONENT))
            return size * fit
