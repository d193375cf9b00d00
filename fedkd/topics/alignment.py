"""Which topic of one party is which of another, by optimal transport between their topics."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import ot
from scipy.optimize import linear_sum_assignment

from fedkd.arrays import Float64Array, FloatArray, Int64Array, softmax
from fedkd.errors import ScenarioError, expected
from fedkd.topics.method import PlanKind

TINY = 1e-12
ITERATIONS = 5
EPSILON = 0.05  # entropic regularisation of the plan, in medians of the cost
UNMATCHED = 1.0  # price of mass that an unbalanced plan leaves where it is


@dataclass(frozen=True)
class TopicFeatures:
    """What identifies a model's topics by their use on the public documents.

    Attributes:
        activity: standardised posterior means, (topics, documents).
        words: mean word distribution of the documents that use a topic, (topics, words).
        mass: share of all documents, (topics,).
    """

    activity: Float64Array
    words: Float64Array
    mass: Float64Array

    def take(self, topics: Int64Array) -> TopicFeatures:
        """Return these topics, in this order."""
        return TopicFeatures(self.activity[topics], self.words[topics], self.mass[topics])


def standardise(
    mean: Float64Array, log_variance: Float64Array
) -> tuple[Float64Array, Float64Array]:
    """Return latents with mean 0 and deviation 1, and log variances with mean 0, over documents.

    These are the marginals of the student's batch norm; others would be out of its reach. All
    arrays are (documents, topics).
    """
    std = np.maximum(mean.std(axis=0), TINY)
    return (mean - mean.mean(axis=0)) / std, log_variance - log_variance.mean(axis=0)


def topic_features(mean: Float64Array, words: FloatArray) -> TopicFeatures:
    """Return the features of a model's topics.

    Args:
        mean: of the posteriors, (documents, topics); a document uses topic k by softmax(mean)_k.
        words: word distributions, (documents, words).
    """
    theta = softmax(mean)
    weight = theta / np.maximum(theta.sum(axis=0), TINY)
    # Every document holds a little of every topic: what all share would hide what differs.
    weight = weight**2 / np.maximum((weight**2).sum(axis=0), TINY)
    activity = (mean - mean.mean(axis=0)) / np.maximum(mean.std(axis=0), TINY)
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
    return cost / max(float(np.median(cost)), TINY)


def hellinger(a: Float64Array, b: Float64Array) -> Float64Array:
    """Return √(1 − Σ √(a_v b_v)) of every pair of rows, each normalised to sum to one."""
    roots = [np.sqrt(x / np.maximum(x.sum(axis=1, keepdims=True), TINY)) for x in (a, b)]
    distances: Float64Array = np.sqrt(np.maximum(1 - roots[0] @ roots[1].T, 0))
    return distances


def match_topics(
    a: TopicFeatures, b: TopicFeatures, plan: PlanKind = "permutation"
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
            mass_a, mass_b, scaled, EPSILON, UNMATCHED, method="sinkhorn_stabilized"
        )
    return np.asarray(coupling, np.float64)


def align(
    parties: Sequence[TopicFeatures],
    *,
    topics: int,
    plan: PlanKind = "permutation",
    weights: Sequence[float] | None = None,
) -> list[Float64Array]:
    """Match the parties' topics with common ones, which are their weighted means.

    The common topics start as those of the party with the most weight (most topics among equals),
    and are averaged and matched anew a few times. The outcome does not depend on the order of a
    party's topics.

    Args:
        parties: features of each party's topics.
        topics: number of topics of the student.
        plan: how topics are matched, see :func:`match_topics`.
        weights: of the parties, such as their sizes; equal where None.

    Returns:
        One map per party, shape (its topics, ``topics``). A column sums to one, or is zero if the
        party has no matching topic.

    Raises:
        ScenarioError: no parties.
    """
    if not parties:
        raise ScenarioError(expected("parties", 0, "be at least 1", "another quorum"))
    share = np.ones(len(parties)) if weights is None else np.asarray(weights, np.float64)
    orders = [_canonical_order(party, plan) for party in parties]
    parties = [party.take(order) for party, order in zip(parties, orders, strict=True)]
    first = max(range(len(parties)), key=lambda n: (share[n], len(parties[n].mass), -n))
    common = parties[first]
    if topics < len(common.mass):
        common = common.take(np.sort(np.argsort(-common.mass, kind="stable")[:topics]))
    maps: list[Float64Array] = []
    for _ in range(ITERATIONS):
        maps = [_map_onto(common, party, plan) for party in parties]
        common = _average(parties, maps, share, common)
    padding = (0, 0), (0, topics - len(common.mass))
    return [np.pad(m[np.argsort(order)], padding) for m, order in zip(maps, orders, strict=True)]


def transport_latents(
    mean: Float64Array, std: Float64Array, topic_map: Float64Array
) -> tuple[Float64Array, Float64Array]:
    """Push Gaussian posteriors through a topic map; return mean and std on the common topics.

    ``mean`` and ``std`` are (documents, topics), ``topic_map`` (topics, common topics). The
    covariance of the image is taken on its diagonal, which is exact for a permutation.
    """
    return mean @ topic_map, np.sqrt((std**2) @ (topic_map**2))


def _canonical_order(party: TopicFeatures, plan: PlanKind) -> Int64Array:
    """Return an order of the topics that depends on what they are, not on their numbers."""
    if plan == "index":
        return np.arange(len(party.mass))
    return np.lexsort((party.words.argmax(axis=1), party.words.max(axis=1), party.mass))


def _map_onto(common: TopicFeatures, party: TopicFeatures, plan: PlanKind) -> Float64Array:
    """Return a party's map (its topics, common topics), see :func:`align`."""
    matching = match_topics(party, common, plan)
    total = matching.sum(axis=0)
    # A column that next to nothing reaches has no counterpart at this party.
    present = total > 1e-3 / len(total)
    return np.where(present, matching / np.maximum(total, TINY), 0.0)


def _average(
    parties: Sequence[TopicFeatures],
    maps: Sequence[Float64Array],
    share: Float64Array,
    previous: TopicFeatures,
) -> TopicFeatures:
    """Return the parties' mean features on the common topics; those that nobody has stay."""
    weight = np.stack([s * m.sum(axis=0) for s, m in zip(share, maps, strict=True)])
    total = weight.sum(axis=0)
    weight = weight / np.maximum(total, TINY)

    def mean(features: Sequence[Float64Array], before: Float64Array) -> Float64Array:
        parts = zip(weight, maps, features, strict=True)
        average = sum(w[:, None] * (m.T @ rows) for w, m, rows in parts)
        return np.where(total[:, None] > 0, average, before)

    masses = zip(weight, maps, parties, strict=True)
    mass = np.asarray(sum(w * (m.T @ party.mass) for w, m, party in masses))
    return TopicFeatures(
        mean([party.activity for party in parties], previous.activity),
        mean([party.words for party in parties], previous.words),
        np.where(total > 0, mass, previous.mass),
    )


def _cosine(a: Float64Array, b: Float64Array) -> Float64Array:
    lengths = [np.maximum(np.linalg.norm(x, axis=1), TINY) for x in (a, b)]
    similarity: Float64Array = (a @ b.T) / np.outer(*lengths)
    return similarity
