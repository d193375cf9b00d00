"""Which topic of one client is which of another, by optimal transport between their topics."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import ot
from scipy.optimize import linear_sum_assignment

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array, softmax
from fedkd.errors import ScenarioError, expected
from fedkd.topics.method import TransportPlanKind

EPS = 1e-12
ITERATIONS = 5
EPSILON = 0.05  # entropic regularization of the plan, in medians of the cost
UNMATCHED_COST = 1.0  # price of mass that an unbalanced plan leaves where it is


@dataclass(frozen=True)
class TopicFeatures:
    """What identifies a model's topics by their use on the public documents.

    Attributes:
        activity: standardized posterior means, (topics, documents).
        words: mean word distribution of the documents that use a topic, (topics, words).
        mass: share of all documents, (topics,).
    """

    activity: Float64Array
    words: Float64Array
    mass: Float64Array

    def select(self, topics: Int64Array) -> TopicFeatures:
        """Return these topics, in this order."""
        return TopicFeatures(self.activity[topics], self.words[topics], self.mass[topics])


def standardize(
    mean: Float64Array, log_variance: Float64Array
) -> tuple[Float64Array, Float64Array]:
    """Return latents with mean 0 and deviation 1, and log variances with mean 0, over documents.

    These are the marginals of the student's batch norm; others would be out of its reach. All
    arrays are (documents, topics).
    """
    std = np.maximum(mean.std(axis=0), EPS)
    return (mean - mean.mean(axis=0)) / std, log_variance - log_variance.mean(axis=0)


def topic_features(mean: Float64Array, words: FloatArray) -> TopicFeatures:
    """Return the features of a model's topics.

    Args:
        mean: of the posteriors, (documents, topics); a document uses topic k by softmax(mean)_k.
        words: word distributions, (documents, words).
    """
    theta = softmax(mean)
    weight = theta / np.maximum(theta.sum(axis=0), EPS)
    # Every document holds a little of every topic: what all share would hide what differs.
    weight = weight**2 / np.maximum((weight**2).sum(axis=0), EPS)
    activity = (mean - mean.mean(axis=0)) / np.maximum(mean.std(axis=0), EPS)
    return TopicFeatures(
        activity=activity.T,
        words=weight.T @ np.asarray(words, np.float64),
        mass=theta.mean(axis=0),
    )


def topic_cost(a: TopicFeatures, b: TopicFeatures) -> Float64Array:
    """Return the ground cost between two models' topics, shape (topics of a, topics of b).

    The cost is the correlation distance of ``activity`` plus the squared Hellinger distance of
    ``words``, each divided by its median.
    """
    activity, words = 1 - _cosine(a.activity, b.activity), hellinger(a.words, b.words) ** 2
    return _scale_by_median(activity) + _scale_by_median(words)


def _scale_by_median(cost: Float64Array) -> Float64Array:
    return cost / max(float(np.median(cost)), EPS)


def hellinger(a: Float64Array, b: Float64Array) -> Float64Array:
    """Return √(1 − Σ √(a_v b_v)) of every pair of rows, each normalized to sum to one."""
    roots = [np.sqrt(x / np.maximum(x.sum(axis=1, keepdims=True), EPS)) for x in (a, b)]
    distances: Float64Array = np.sqrt(np.maximum(1 - roots[0] @ roots[1].T, 0))
    return distances


def match_topics(
    a: TopicFeatures, b: TopicFeatures, plan: TransportPlanKind = "permutation"
) -> Float64Array:
    """Return a transport plan (topics of a, topics of b) between two models' topics.

    Args:
        a: features of one model's topics.
        b: features of the other's.
        plan: ``permutation`` matches one to one as far as there are topics (Hungarian method),
            ``soft`` is entropic transport, ``unbalanced`` lets mass stay where every match costs
            too much, and ``index`` pairs topics by their numbers, which means nothing and is there
            to be compared with.
    """
    prices = topic_cost(a, b)
    if plan in ("index", "permutation"):
        count = min(prices.shape)
        pairs = (
            (np.arange(count), np.arange(count))
            if plan == "index"
            else linear_sum_assignment(prices)
        )
        matching = np.zeros_like(prices)
        matching[pairs] = 1 / count
        return matching
    scaled = _scale_by_median(prices)
    mass_a, mass_b = a.mass / a.mass.sum(), b.mass / b.mass.sum()
    if plan == "soft":
        # After so many iterations the plan is within 1e-6 of its masses, and no key changes that.
        coupling = ot.sinkhorn(
            *(mass_a, mass_b, scaled, EPSILON),
            method="sinkhorn_log",
            numItermax=10_000,
            warn=False,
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
    """Match the clients' topics with common ones, which are their weighted means.

    The common topics start as those of the client with the most weight (most topics among equals),
    and are averaged and matched anew a few times. The outcome does not depend on the order of a
    client's topics.

    Args:
        clients: features of each client's topics.
        num_topics: number of topics of the student.
        plan: how topics are matched, see :func:`match_topics`.
        weights: of the clients, such as their sizes; equal where None.

    Returns:
        One map per client, shape (its topics, ``num_topics``). A column sums to one, or is zero if the
        client has no matching topic.

    Raises:
        ScenarioError: no clients.
    """
    if not clients:
        raise ScenarioError(expected("clients", 0, "be at least 1", "another quorum"))
    share = np.ones(len(clients)) if weights is None else np.asarray(weights, np.float64)
    orders = [_canonical_order(client, plan) for client in clients]
    clients = [client.select(order) for client, order in zip(clients, orders, strict=True)]
    first = max(range(len(clients)), key=lambda n: (share[n], len(clients[n].mass), -n))
    common = clients[first]
    if num_topics < len(common.mass):
        common = common.select(np.sort(np.argsort(-common.mass, kind="stable")[:num_topics]))
    maps: list[Float64Array] = []
    for _ in range(ITERATIONS):
        maps = [_map_onto(common, client, plan) for client in clients]
        common = _average(clients, maps, share, common)
    padding = (0, 0), (0, num_topics - len(common.mass))
    return [np.pad(m[np.argsort(order)], padding) for m, order in zip(maps, orders, strict=True)]


def transport_latents(
    mean: Float64Array, std: Float64Array, topic_map: Float64Array
) -> tuple[Float64Array, Float64Array]:
    """Push Gaussian posteriors through a topic map; return mean and std on the common topics.

    ``mean`` and ``std`` are (documents, topics), ``topic_map`` (topics, common topics). The
    covariance of the image is taken on its diagonal, which is exact for a permutation.
    """
    return mean @ topic_map, np.sqrt((std**2) @ (topic_map**2))


def _canonical_order(client: TopicFeatures, plan: TransportPlanKind) -> Int64Array:
    """Return an order of the topics that depends on what they are, not on their numbers."""
    if plan == "index":
        return np.arange(len(client.mass))
    return np.lexsort((client.words.argmax(axis=1), client.words.max(axis=1), client.mass))


def _map_onto(
    common: TopicFeatures, client: TopicFeatures, plan: TransportPlanKind
) -> Float64Array:
    """Return a client's map (its topics, common topics), see :func:`align_topics`."""
    matching = match_topics(client, common, plan)
    total = matching.sum(axis=0)
    # A column that next to nothing reaches has no counterpart at this client.
    present = total > 1e-3 / len(total)
    return np.where(present, matching / np.maximum(total, EPS), 0.0)


def _average(
    clients: Sequence[TopicFeatures],
    maps: Sequence[Float64Array],
    share: Float64Array,
    previous: TopicFeatures,
) -> TopicFeatures:
    """Return the clients' mean features on the common topics; those that nobody has stay."""
    weight = np.stack([s * m.sum(axis=0) for s, m in zip(share, maps, strict=True)])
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
