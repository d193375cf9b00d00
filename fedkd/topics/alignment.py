"""Align independently trained topic models by optimal transport, and average their predictions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import ot
from scipy.optimize import linear_sum_assignment

from fedkd._utils.arrays import BoolArray, Float64Array, FloatArray, Int64Array, softmax
from fedkd.topics.method import TransportPlanKind

EPS = 1e-12
ITERATIONS = 5
EPSILON = 0.05  # Entropic regularization, relative to the median cost.
UNMATCHED_COST = 1.0  # Marginal relaxation penalty of unbalanced transport.


@dataclass(frozen=True)
class TopicFeatures:
    """Features of a model's topics, computed from its predictions on the public documents.

    Attributes:
        activity: Standardized posterior means, shape (num_topics, num_docs).
        words: Mean word distribution of each topic's documents, shape (num_topics, vocab_size).
        mass: Mean topic proportions, shape (num_topics,).
    """

    activity: Float64Array
    words: Float64Array
    mass: Float64Array

    def select(self, topics: Int64Array) -> TopicFeatures:
        """Return the features used to match topics across models, for the given topics only.

        Args:
            topics: Topic indices, shape (num_selected,).
        """
        return TopicFeatures(self.activity[topics], self.words[topics], self.mass[topics])


def standardize(
    mean: Float64Array, log_variance: Float64Array
) -> tuple[Float64Array, Float64Array]:
    """Standardize the posterior means and center the log variances across documents.

    This matches the output of the student's batch norm.

    Args:
        mean: Posterior means, shape (num_docs, num_topics).
        log_variance: Posterior log variances, shape (num_docs, num_topics).
    """
    std = np.maximum(mean.std(axis=0), EPS)
    return (mean - mean.mean(axis=0)) / std, log_variance - log_variance.mean(axis=0)


def topic_features(mean: Float64Array, words: FloatArray) -> TopicFeatures:
    """Compute the features used to match a model's topics.

    Args:
        mean: Posterior means (logits of the topic proportions), shape (num_docs, num_topics).
        words: Word distributions, shape (num_docs, vocab_size).
    """
    theta = softmax(mean)
    weight = theta / np.maximum(theta.sum(axis=0), EPS)
    # Sharpen the weights: every document has some mass on every topic, which blurs the topics.
    weight = weight**2 / np.maximum((weight**2).sum(axis=0), EPS)
    activity = (mean - mean.mean(axis=0)) / np.maximum(mean.std(axis=0), EPS)
    return TopicFeatures(activity.T, weight.T @ np.asarray(words, np.float64), theta.mean(axis=0))


def topic_cost(a: TopicFeatures, b: TopicFeatures) -> Float64Array:
    """Return the ground cost between two models' topics, shape (num_topics_a, num_topics_b).

    The cost is the correlation distance of ``activity`` plus the squared Hellinger distance of
    ``words``, each divided by its median.
    """
    activity = 1 - _cosine(a.activity, b.activity)
    words = hellinger(a.words, b.words) ** 2
    return _scale_by_median(activity) + _scale_by_median(words)


def _scale_by_median(cost: Float64Array) -> Float64Array:
    return cost / max(float(np.median(cost)), EPS)


def hellinger(a: Float64Array, b: Float64Array) -> Float64Array:
    """Return pairwise Hellinger distances √(1 − Σ √(a_v b_v)) between the normalized rows.

    Args:
        a: Non-negative weights, shape (num_a, dim).
        b: Non-negative weights, shape (num_b, dim).

    Returns:
        Distances in [0, 1], shape (num_a, num_b).
    """
    roots = [np.sqrt(x / np.maximum(x.sum(axis=1, keepdims=True), EPS)) for x in (a, b)]
    distances: Float64Array = np.sqrt(np.maximum(1 - roots[0] @ roots[1].T, 0))
    return distances


def match_topics(
    a: TopicFeatures, b: TopicFeatures, plan: TransportPlanKind = "permutation"
) -> Float64Array:
    """Return a transport plan between two models' topics, shape (num_topics_a, num_topics_b).

    ``plan`` selects the solver: ``permutation`` is one-to-one matching (Hungarian algorithm),
    ``soft`` is entropic optimal transport, ``unbalanced`` may leave costly topics unmatched, and
    ``index`` pairs topics by position, as a baseline without alignment.
    """
    cost = topic_cost(a, b)
    if plan in ("index", "permutation"):
        count = min(cost.shape)
        pairs = np.diag_indices(count) if plan == "index" else linear_sum_assignment(cost)
        matching = np.zeros_like(cost)
        matching[pairs] = 1 / count
        return matching
    scaled = _scale_by_median(cost)
    mass_a = a.mass / a.mass.sum()
    mass_b = b.mass / b.mass.sum()
    if plan == "soft":
        # The marginal error is below 1e-6 by then, and users could not act on POT's warning.
        coupling = ot.sinkhorn(
            mass_a, mass_b, scaled, EPSILON, method="sinkhorn_log", numItermax=10_000, warn=False
        )
    else:
        coupling = ot.unbalanced.sinkhorn_unbalanced(
            mass_a, mass_b, scaled, EPSILON, UNMATCHED_COST, method="sinkhorn_stabilized"
        )
    return np.asarray(coupling, np.float64)


def align_topics(
    clients: Sequence[TopicFeatures],
    *,
    num_topics: int,
    plan: TransportPlanKind = "permutation",
    weights: Sequence[float] | None = None,
) -> list[Float64Array]:
    """Map each client's topics to a shared set of topics.

    The shared topics are initialized from the client with the largest weight (ties go to the one
    with more topics), then refined by alternating matching and weighted averaging. The result is
    invariant to the order of a client's topics.

    Args:
        clients: Topic features of each client.
        num_topics: Number of student topics.
        plan: Matching method; see :func:`match_topics`.
        weights: Client weights, such as dataset sizes. Defaults to uniform.

    Returns:
        One matrix per client, shape (num_client_topics, num_topics). Each column sums to 1, or is
        zero if the client has no matching topic.
    """
    client_weights = np.ones(len(clients)) if weights is None else np.asarray(weights, np.float64)
    orders = [_canonical_order(client, plan) for client in clients]
    clients = [client.select(order) for client, order in zip(clients, orders, strict=True)]
    largest = max(range(len(clients)), key=lambda n: (client_weights[n], len(clients[n].mass), -n))
    shared = clients[largest]
    if num_topics < len(shared.mass):
        shared = shared.select(np.sort(np.argsort(-shared.mass, kind="stable")[:num_topics]))
    maps: list[Float64Array] = []
    for _ in range(ITERATIONS):
        maps = [_map_onto(shared, client, plan) for client in clients]
        shared = _average(clients, maps, client_weights, shared)
    padding = (0, 0), (0, num_topics - len(shared.mass))
    return [np.pad(m[np.argsort(order)], padding) for m, order in zip(maps, orders, strict=True)]


def transport_latents(
    mean: Float64Array, std: Float64Array, topic_map: Float64Array
) -> tuple[Float64Array, Float64Array]:
    """Return the mean and standard deviation of Gaussian posteriors mapped to the shared topics.

    ``mean`` and ``std`` have shape (num_docs, num_client_topics), and ``topic_map`` comes from
    :func:`align_topics`. Off-diagonal covariance is dropped, which is exact for a permutation.
    """
    return mean @ topic_map, np.sqrt((std**2) @ (topic_map**2))


def _canonical_order(client: TopicFeatures, plan: TransportPlanKind) -> Int64Array:
    """Sort topics by their features, so that ties do not depend on the original order."""
    if plan == "index":
        return np.arange(len(client.mass))
    return np.lexsort((client.words.argmax(axis=1), client.words.max(axis=1), client.mass))


def _map_onto(
    shared: TopicFeatures, client: TopicFeatures, plan: TransportPlanKind
) -> Float64Array:
    matching = match_topics(client, shared, plan)
    total = matching.sum(axis=0)
    # A shared topic that receives almost no mass has no counterpart at this client.
    present = total > 1e-3 / len(total)
    return np.where(present, matching / np.maximum(total, EPS), 0.0)


def _average(
    clients: Sequence[TopicFeatures],
    maps: Sequence[Float64Array],
    client_weights: Float64Array,
    previous: TopicFeatures,
) -> TopicFeatures:
    """Average matched topics' features across clients. Unmatched topics keep their old values."""
    weight = np.stack([s * m.sum(axis=0) for s, m in zip(client_weights, maps, strict=True)])
    total = weight.sum(axis=0)
    weight = weight / np.maximum(total, EPS)

    def mean(features: Sequence[Float64Array], before: Float64Array) -> Float64Array:
        parts = zip(weight, maps, features, strict=True)
        average = sum(w[:, None] * (m.T @ rows) for w, m, rows in parts)
        return np.where(total[:, None] > 0, average, before)

    masses = zip(weight, maps, clients, strict=True)
    mass = np.asarray(sum(w * (m.T @ client.mass) for w, m, client in masses))
    return TopicFeatures(
        mean([client.activity for client in clients], previous.activity),
        mean([client.words for client in clients], previous.words),
        np.where(total > 0, mass, previous.mass),
    )


def _cosine(a: Float64Array, b: Float64Array) -> Float64Array:
    lengths = [np.maximum(np.linalg.norm(x, axis=1), EPS) for x in (a, b)]
    similarity: Float64Array = (a @ b.T) / np.outer(*lengths)
    return similarity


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
