"""Limit what one client's unmasked votes can do, since no validation follows them.

The server cannot see that a client has clipped its records, so it checks each reply in two ways:

1. Some values are impossible for any data (:func:`is_impossible`). That needs no other client.
2. Among three or more clients, none may outweigh the others (:func:`excess`).

A client that exceeds the second limit is scaled down to it. One that exceeds it by far, or sends
impossible values, is excluded for the rest of the run. Judging each round alone would not do: once
the model is good, honest votes are mostly noise, in which a multiple of them can hide.

All limits allow for the known noise. Their constants were chosen on eight tables and two kinds of
votes on texts, with clients that are alike, skewed, unequal, or the only ones with a class.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high
from typing import NamedTuple

import numpy as np
import scipy

from fedkd._utils.arrays import BoolArray, Float64Array, softmax
from fedkd.aggregation.anchored_targets import MIN_CLIENTS_TO_CLIP
from fedkd.errors import Notice
from fedkd.votes.descent import Descent, clipping_bias

SIZE_TOLERANCE = 1.5  # Under DP, a declared size may be a rough guess.
IMPOSSIBLE_STDDEVS = 6.0  # Honest noise exceeds this once in a billion checks.
UNUSUAL_STDDEVS = 4.0
# A client may oppose the others with this fraction of their votes, or as much as its size asks.
# One that always does so keeps the model from the last third of its way.
MAX_OPPOSITION = 1 / 3
MAX_NORM_RATIO = 2.0  # of the limit on a vote in any direction to the limit on its opposition
# So far beyond these limits, a client is excluded. Honest ones reached an opposition of 1.7 with a
# class of their own, and a norm of 2.9 with features unlike the others'.
EXCLUDING_OPPOSITION = 2.25
EXCLUDING_NORM = 10.0
MAX_NOISE_RATIO = 2.0  # A client that reports more noise than the median is scaled down to this.
SHIFT_TOLERANCE = 1.5  # The queries only resemble the records, so a label shift may be larger.
MAX_SHIFTED_CLASSES = 50  # The shifts take quadratic time. With more classes, each one is small.
_MIX_PENALTY = 10.0  # makes the class frequencies of a least-squares fit add up to 1
_TINY = 1e-12
_IMPOSSIBLE = "no data of the declared size can give: they are forged, or that size is far too low"
_OUTWEIGHING = "far outweigh all the others': they are forged, or come from very different data"


class PlainSums(NamedTuple):
    """The clients' unmasked sums for one step. Each array has one entry per client.

    Attributes:
        clients: Their names.
        values: Their sums. For votes, the shape is (num_clients, rank, num_classes).
        sizes: Their declared numbers of samples.
        stddevs: The noise that each reports in its values.
    """

    clients: Sequence[str]
    values: Float64Array
    sizes: Float64Array
    stddevs: Float64Array

    def weighted(self, weights: Float64Array) -> PlainSums:
        """Scale each client by its weight, shape (num_clients,), and drop those without any."""
        kept = np.flatnonzero(weights).tolist()
        values, sizes, stddevs = ((weights * array.T).T[kept] for array in self[1:])
        return PlainSums([self.clients[index] for index in kept], values, sizes, stddevs)


class RecordLimits(NamedTuple):
    """What holds for the terms of any record.

    Attributes:
        max_norm: The largest L2 norm.
        direction: Public values with the shape of the terms.
        max_product: The largest inner product with ``direction``.
    """

    max_norm: float
    direction: Float64Array
    max_product: float = 0.0

    @classmethod
    def of_votes(cls, coefficients: Float64Array, residual_norm: float) -> RecordLimits:
        """Return the limits of votes on a model, shape (rank, num_classes).

        No record asks for much more of what the model does already. With logits z, probabilities
        p and the label y, the product is z_y − Σ p z before clipping. For K classes, that is at
        most W((K − 1) / e), where W is Lambert's function. Inverted votes soon exceed it, since
        they lead to a model that is confidently wrong.

        Example:
            >>> round(RecordLimits.of_votes(np.zeros((1, 2)), residual_norm=1).max_product, 3)
            0.278
        """
        largest = scipy.special.lambertw((coefficients.shape[1] - 1) / math.e).real
        return cls(1.0, coefficients, float(largest) / residual_norm)


def is_impossible(replies: PlainSums, limits: RecordLimits) -> BoolArray:
    """Return which clients' values no records and noise can give, shape (num_clients,)."""
    values = replies.values.reshape(len(replies.values), -1)
    sizes = SIZE_TOLERANCE * replies.sizes
    margins = 1 + IMPOSSIBLE_STDDEVS * replies.stddevs  # 1 is for rounding.
    # Noise in many values is nearly orthogonal to the signal.
    noise = replies.stddevs * math.sqrt(values.shape[1])
    max_norms = np.hypot(sizes * limits.max_norm, noise) + margins
    max_products = sizes * limits.max_product + margins * np.linalg.norm(limits.direction)
    products = values @ limits.direction.ravel()
    return np.asarray((np.linalg.norm(values, axis=1) > max_norms) | (products > max_products))


def label_shifts(descent: Descent) -> Float64Array:
    """Estimate how a record's mean vote differs from the usual if the client has only one class.

    The queries stand in for the records, with labels drawn from the model.

    Returns:
        One vote per class, shape (num_classes, rank, num_classes).
    """
    features = descent.features
    logits = features @ descent.coefficients
    bias = clipping_bias(logits)
    members = softmax(logits + bias).clip(_TINY)
    clipped = members / members.sum(axis=0) / np.exp(bias)
    predicted = softmax(logits)
    one_hot = np.eye(logits.shape[1])
    votes = np.array(
        [features.T @ (own[:, None] * (one_hot[y] - predicted)) for y, own in enumerate(clipped.T)]
    )
    return np.asarray(votes - np.tensordot(softmax(descent.log_prior), votes, axes=1))


class Signals(NamedTuple):
    """The part of the clients' votes that should be alike, flattened to (num_clients, num_values).

    Attributes:
        values: The votes, by their effect on the logits and without any label shift.
        noise_mean: The mean squared norm that noise with a standard deviation of 1 has in them.
        noise_spread: The standard deviation of that squared norm.
    """

    values: Float64Array
    noise_mean: float
    noise_spread: float

    @classmethod
    def of(cls, replies: PlainSums, descent: Descent) -> Signals:
        """Weight the features by their size on the queries, and subtract each client's label shift.

        The weights leave out most of the noise, which lies in features that hardly move a logit.
        An honest client with few classes votes several times as much as the others, and against
        them. Each client is therefore excused the mix of classes that explains its votes best.
        """
        votes = replies.values - replies.values.mean(axis=2, keepdims=True)
        _, rank, num_classes = votes.shape
        has_queries = len(descent.features) > 0
        variances = np.square(descent.features).mean(axis=0) if has_queries else np.ones(rank)
        scales = np.sqrt(variances)[:, None]
        values = (scales * votes).reshape(len(votes), -1)
        axes = np.empty((0, values.shape[1]))
        if has_queries and num_classes <= MAX_SHIFTED_CLASSES:
            shifts = (scales * label_shifts(descent)).reshape(num_classes, -1)
            axes = np.linalg.svd(shifts, full_matrices=False).Vh[:-1]
            errors = (math.sqrt(num_classes) + UNUSUAL_STDDEVS) * scales.max() * replies.stddevs
            values -= _explained(values @ axes.T, shifts @ axes.T, replies.sizes, errors) @ axes
        # With the noise's covariance Σ, these are tr Σ and tr Σ² outside the axes of the shifts.
        spread = axes * np.repeat(variances, num_classes)
        inside = spread @ axes.T
        mean = (num_classes - 1) * variances.sum() - np.trace(inside)
        square = (num_classes - 1) * variances @ variances
        square += np.vdot(inside, inside) - 2 * np.vdot(spread, spread)
        return cls(values, float(mean), math.sqrt(2 * max(square, 0)))

    def norms(self, values: Float64Array, variances: Float64Array, stddevs: float) -> Float64Array:
        """Estimate the norms of ``values`` without noise, plus so many ``stddevs`` of the error."""
        squares = (np.square(values).sum(axis=1) - variances * self.noise_mean).clip(0)
        return np.asarray(np.sqrt(squares + stddevs * variances * self.noise_spread))


def _explained(
    votes: Float64Array, shifts: Float64Array, sizes: Float64Array, errors: Float64Array
) -> Float64Array:
    """Return the part of each client's votes that a mix of classes and its noise can account for.

    Args:
        votes: Shape (num_clients, dim).
        shifts: The :func:`label_shifts`, shape (num_classes, dim).
        sizes: The clients' numbers of samples.
        errors: The largest norm of each client's noise.
    """
    system = np.vstack([SHIFT_TOLERANCE * shifts.T, np.full(len(shifts), _MIX_PENALTY)])
    targets = np.column_stack([votes / sizes[:, None], np.full(len(votes), _MIX_PENALTY)])
    mixes = np.array([scipy.optimize.nnls(system, own, maxiter=10_000)[0] for own in targets])
    rest = votes - SHIFT_TOLERANCE * sizes[:, None] * mixes @ shifts
    lengths = np.linalg.norm(rest, axis=1).clip(_TINY)
    return np.asarray(votes - (1 - errors / lengths).clip(0)[:, None] * rest)


def excess(
    replies: PlainSums, signals: Signals, usual: Float64Array
) -> tuple[Float64Array, Float64Array]:
    """Return the factors by which the clients' votes exceed two limits, each (num_clients,).

    The first limit is on their norm. The second is on their component against the others' sum, in
    which a client cannot pass off its votes as noise.

    Args:
        replies: The votes of three or more clients.
        signals: Their comparable part.
        usual: For each client, the norm per sample that the others' votes can have.
    """
    sizes = replies.sizes
    variances = np.square(replies.stddevs)
    allowed = usual * np.maximum(sizes, MAX_OPPOSITION * (sizes.sum() - sizes))
    margins = np.sqrt(UNUSUAL_STDDEVS * signals.noise_spread * variances)
    max_norms = np.hypot(MAX_NORM_RATIO * allowed, margins).clip(_TINY)
    others = signals.values.sum(axis=0) - signals.values
    other_variances = variances.sum() - variances
    errors = signals.noise_spread * np.sqrt(variances * other_variances / 2)
    opposed = -(signals.values * others).sum(axis=1) - UNUSUAL_STDDEVS * errors
    lengths = np.maximum(signals.norms(others, other_variances, 0), allowed)
    norms = signals.norms(signals.values, variances, 0)
    return norms / max_norms, opposed / (lengths * allowed).clip(_TINY)


@dataclass(frozen=True)
class Screen:
    """What the server remembers of the clients' replies.

    Attributes:
        excluded: The clients whose replies no longer count.
        norms: For each round that led to the current model, each client's norm per sample.
        clipped: The weight of each client that was scaled down in the latest step.
    """

    excluded: frozenset[str] = frozenset()
    norms: tuple[Mapping[str, float], ...] = ()
    clipped: Mapping[str, float] = field(default_factory=dict)

    def judge(
        self, replies: PlainSums, limits: RecordLimits, descent: Descent | None = None
    ) -> tuple[Screen, Float64Array, list[Notice]]:
        """Weight the replies to one step.

        Args:
            replies: The clients' sums.
            limits: What holds for any record's terms.
            descent: The model, if the sums are votes on it. The clients are then also compared.

        Returns:
            The next state, each client's weight from 0 to 1, and warnings that name any clients
            that are newly excluded.
        """
        impossible = is_impossible(replies, limits)
        weights = np.where(impossible | np.isin(replies.clients, list(self.excluded)), 0.0, 1.0)
        # A claim of much noise would widen a client's limits, and damp the steps for everyone.
        max_noise = MAX_NOISE_RATIO * median_high(replies.stddevs)
        if max_noise and len(weights) >= MIN_CLIENTS_TO_CLIP:
            weights *= max_noise / replies.stddevs.clip(max_noise)
        norms = self.norms
        if descent is not None and weights.any():
            factors, latest = self._compare(replies.weighted(weights), descent)
            weights[weights > 0] *= factors
            norms = (*norms, latest)
        clients = np.array(replies.clients)
        is_new = (weights == 0) & ~np.isin(clients, list(self.excluded))
        reasons = {_IMPOSSIBLE: is_new & impossible, _OUTWEIGHING: is_new & ~impossible}
        notices = [_exclusion(clients[own].tolist(), r) for r, own in reasons.items() if own.any()]
        excluded = self.excluded.union(clients[is_new].tolist())
        clipped = {str(c): float(w) for c, w in zip(clients, weights, strict=True) if 0 < w < 1}
        return Screen(excluded, norms, clipped), weights, notices

    def rewind(self, num_rounds_left: int) -> tuple[Screen, int]:
        """Undo what an excluded client may have done, unless that costs more than it repairs.

        The descent goes back to the model to which the remaining clients had the least to add. It
        does so if they find the current one worse than the start, or if most rounds are still left.

        Returns:
            The state before that round, and the number of steps to undo. Otherwise, this one and 0.
        """
        trusted = sorted(self.norms[-1].keys() - self.excluded)
        *earlier, now = (sum(past.get(c, math.inf) for c in trusted) for past in self.norms)
        if not earlier or (now <= earlier[0] and num_rounds_left <= len(earlier)):
            return self, 0
        best = int(np.argmin(earlier))
        return replace(self, norms=self.norms[:best]), len(earlier) - best

    def _compare(
        self, replies: PlainSums, descent: Descent
    ) -> tuple[Float64Array, dict[str, float]]:
        """Return the factor from 0 to 1 for each client's votes, and their norms per sample.

        A limit follows the largest votes that the median other client has cast so far. Their latest
        votes would not do, since these vanish as the model improves.
        """
        signals = Signals.of(replies, descent)
        norms = signals.norms(signals.values, np.square(replies.stddevs), 1) / replies.sizes
        latest = dict(zip(replies.clients, norms.tolist(), strict=True))
        if len(latest) < MIN_CLIENTS_TO_CLIP:
            return np.ones(len(latest)), latest
        peaks = np.array([max(past.get(c, 0) for past in (*self.norms, latest)) for c in latest])
        # The higher middle value counts, so that one liar cannot lower an honest client's limit.
        middle = np.sort(peaks)[(len(peaks) - 1) // 2 :]
        usual = np.where(peaks > middle[0], middle[0], middle[1])
        length, opposition = excess(replies, signals, usual)
        is_kept = (length <= EXCLUDING_NORM) & (opposition <= EXCLUDING_OPPOSITION)
        return is_kept / np.maximum(length, opposition).clip(1), latest


def _exclusion(clients: list[str], reason: str) -> Notice:
    text = (
        f"The votes exclude {', '.join(clients)}, whose replies {reason}. If you trust every "
        "site, set `algorithm.bounded = false`."
    )
    return Notice(text, code="excluded_voters", clients=clients)
