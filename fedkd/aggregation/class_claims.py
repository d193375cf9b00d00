"""Measure how far each class's teachers answer it for the samples of other classes.

A teacher must answer one of its own classes for every sample, so a high probability proves little.
The *excess* of a probability over its own mean says more. The samples on which it is highest are
the class's *anchors*, and stand in for labeled ones.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedkd._utils.arrays import BoolArray, Float32Array, Float64Array, FloatArray
from fedkd.aggregation.ensemble import has_secure_sum

MIN_EVIDENCE = 1e-3  # so that no class is ruled out
TINY = 1e-12
MIN_CLAIM = 0.5  # on a class's anchors, from which another class claims its samples
MIN_ASYMMETRY = 0.3  # from a claim to its reverse. Two classes that are alike claim each other.
# How far a class's log odds fall on the confirmed samples of other classes, relative to how far
# theirs rise. At the first its teacher answers it regardless, and at the second it is so frequent.
RELATIVE_DROPS, EXPONENTS = (0.1, 0.28), (2, -1)
MAJORITY = 0.5
FULL_CLAIM = 0.8  # from which a teacher cannot tell the samples from its own
MIN_FIRMNESS = 0.6  # the probability of both answers, from which two contradict each other


def find_anchors(probs: FloatArray, power: int = 3) -> Float32Array:
    """Weigh the samples for each class, shaped like ``probs``. Each column sums to 1."""
    excess = (probs - probs.mean(axis=0)).clip(0)
    weights = (excess / (excess.max(axis=0) + TINY)) ** power
    return np.asarray(weights / (weights.sum(axis=0) + TINY), np.float32)


@dataclass(frozen=True)
class Claims:
    """The teachers' answers, with equal weights, since a large site cannot confirm itself.

    Attributes:
        read: Returns a teacher's probabilities, shape (num_samples, num_classes).
        coverage: How far each teacher answers each class by itself, (num_teachers, num_classes).
    """

    read: Callable[[int], Float32Array]
    coverage: Float32Array

    @property
    def is_sum(self) -> bool:
        """Whether a secure sum hides which classes go together."""
        return has_secure_sum(self.coverage)

    @cached_property
    def has_class(self) -> BoolArray:
        """Whether each teacher has each class, shape (num_teachers, num_classes)."""
        return np.asarray(self.coverage > 0)

    @cached_property
    def are_rivals(self) -> BoolArray:
        """Whether some teacher tells two classes apart, shape (num_classes, num_classes)."""
        if self.is_sum:
            shares = self.coverage.min(axis=0, initial=1, where=self.has_class)
            return np.asarray((shares[:, None] + shares > 1) | np.eye(len(shares), dtype=bool))
        return np.asarray(self.coverage.T @ self.coverage > 0)

    @cached_property
    def shares(self) -> Float32Array:
        """The mean answer of each class's teachers, shape (num_samples, num_classes)."""
        total = sum(self.read(index) * own for index, own in enumerate(self.has_class))
        return np.asarray(total / self.coverage.sum(axis=0).clip(MIN_EVIDENCE)).clip(max=1)

    @cached_property
    def means(self) -> Float32Array:
        """The mean of the ``shares``, shape (num_classes,)."""
        return np.asarray(self.shares.mean(axis=0, dtype=np.float64), np.float32)

    @cached_property
    def excess(self) -> Float32Array:
        """How far the ``shares`` exceed their mean."""
        return (self.shares - self.means).clip(0)

    @cached_property
    def anchors(self) -> Float32Array:
        """Each class's typical samples, shape (num_samples, num_classes)."""
        return find_anchors(self.shares)

    @cached_property
    def _responses(self) -> Float32Array:
        return np.asarray(self.shares.T @ self.anchors, np.float32)

    @cached_property
    def claims(self) -> Float32Array:
        """At [a, b], a's share on b's anchors: 1 if as on its own, 0 if as on unrelated ones."""
        responses = self._responses
        base = np.quantile(responses, 0.2, axis=1, keepdims=True)
        return np.asarray((responses - base) / (np.diag(responses)[:, None] - base + TINY))

    @cached_property
    def reverse_claims(self) -> Float32Array:
        """At [a, b], b's share on a's anchors: 1 if as on its own, 0 if as on all samples."""
        responses = self._responses - self.means[:, None]
        return np.asarray(responses.T / (np.diag(responses) + TINY))

    @cached_property
    def is_wider(self) -> BoolArray:
        """At [a, b], whether b takes a's samples far more than a takes b's."""
        return np.asarray(self.reverse_claims - self.claims > MIN_ASYMMETRY)

    @cached_property
    def is_claimed(self) -> BoolArray:
        """At [a, b], whether a takes b's samples, b is no wider, and no teacher has both."""
        return np.asarray(~self.are_rivals & (self.claims > MIN_CLAIM) & ~self.is_wider)

    @cached_property
    def is_overrun(self) -> BoolArray:
        """The same, and b does not take those of a in turn."""
        return np.asarray(self.is_claimed & (self.claims - self.reverse_claims > MIN_ASYMMETRY))

    def joint_claim(self, index: int, classes: BoolArray) -> float:
        """Return a class's claim on the sum of ``classes``, from 0 (as on all samples) to 1."""
        anchors = find_anchors(self.shares[:, classes].sum(axis=1, keepdims=True))[:, 0]
        excess = self.shares[:, index] - self.means[index]
        return float(anchors @ excess / (self.anchors[:, index] @ excess + TINY))

    def explained(self, classes: BoolArray) -> Float32Array:
        """Return how typical each sample is of any of some classes, 1 being as their anchors."""
        excess = self.excess[:, classes]
        levels = (self.anchors[:, classes] * excess).sum(axis=0)
        return np.asarray((excess / (levels + TINY)).max(axis=1, initial=0))


@dataclass(frozen=True)
class Confirmation:
    """What the other teachers say about each teacher's answers.

    Attributes:
        limits: The highest frequency that each class may have, shape (num_classes,).
        contradictions: The index of a teacher, a class of which several others are sure, and the
            class that it answers for those samples. There is at most one for each teacher.
    """

    limits: Float64Array
    contradictions: tuple[tuple[int, int, int], ...]


def confirm_frequencies(claims: Claims, is_resolved: BoolArray) -> Confirmation:
    """Let a class be as frequent as a second teacher finds it, or else as its evidence shows.

    The evidence is the excess, less what finer classes explain. For a class that one teacher has,
    the samples of shared classes are the control. If it answers the class on those too, a high mean
    discounts the excess, and if not, it enlarges it, as the class then really dominates.

    Args:
        claims: The teachers' answers.
        is_resolved: Marks the classes that finer ones replace, shape (num_classes,).
    """
    owners = claims.coverage.sum(axis=0)
    is_alone = owners < MAJORITY if claims.is_sum else owners == 1
    exponents = np.zeros(len(owners))
    confirmed = np.where(owners > 0, 0.0, 1.0)
    contradictions = []
    if claims.is_sum:
        confirmed[~is_alone | is_alone[owners > 0].all()] = 1
        # The odds among the shared classes do not depend on what a teacher gives its own.
        others = claims.shares[:, ~is_alone] + TINY
        others /= others.sum(axis=1, keepdims=True)
        exponents = _find_exponents(claims.shares, others) * is_alone
    else:
        means = np.zeros(claims.coverage.shape)
        for index, own in enumerate(claims.has_class):
            probs = claims.read(index) * own
            means[index] = probs.mean(axis=0)
            shared = np.flatnonzero(own & ~is_alone & ~is_resolved)
            if not (len(shared) or is_resolved[own].any()):
                confirmed[own] = 1  # Nothing relates its odds to the others', so they take nothing.
            count = owners[shared]
            others = (claims.shares[:, shared] * count - probs[:, shared]) / (count - 1)
            exponents[own & is_alone] = _find_exponents(probs[:, own & is_alone], others)
            if found := _find_contradiction(probs, others[:, count > 2], shared[count > 2]):
                contradictions.append((index, *found))
        confirmed = np.maximum(confirmed, np.sort(means, axis=0)[-2:][0])
    rest = (1 - claims.means).clip(MIN_EVIDENCE)
    evidence = claims.excess * rest**exponents
    for index in np.flatnonzero(is_alone).tolist():
        inside = claims.is_overrun[index] & ~is_resolved
        free = (1 - claims.explained(inside)).clip(0)
        evidence[:, index] *= free
        # A dominant class attracts foreign samples too, but only an `other` takes them as its own.
        free = (1 - claims.explained(inside & (claims.claims[index] > FULL_CLAIM))).clip(0) ** 2
        trust = np.interp(exponents[index], EXPONENTS[::-1], (1, 0))
        if (own := trust * np.mean(claims.shares[:, index] * free)) > MAJORITY:
            # Most samples cannot exceed the mean by much, so no evidence would show this.
            confirmed[index] = max(confirmed[index], own)
    evidence = (evidence + MIN_EVIDENCE * rest ** exponents.clip(0)) * ~is_resolved
    frequencies = (evidence / evidence.sum(axis=1, keepdims=True)).mean(axis=0)
    return Confirmation(np.maximum(frequencies, confirmed), tuple(contradictions))


def _find_exponents(probs: Float32Array, others: Float32Array) -> Float64Array:
    """Compare each column's mean with that on the samples for which ``others`` answer a class."""
    weights = ((others - others.mean(axis=0)).clip(0) ** 3).sum(axis=1)
    if not weights.any():
        return np.zeros(probs.shape[1])
    drops = _log_odds(probs.mean(axis=0)) - _log_odds(np.average(probs, axis=0, weights=weights))
    rises = _log_odds((find_anchors(others) * others).sum(axis=0)) - _log_odds(others.mean(axis=0))
    return np.asarray(np.interp(drops / max(rises.mean(), TINY), RELATIVE_DROPS, EXPONENTS))


def _log_odds(probs: FloatArray) -> Float64Array:
    clipped = np.clip(probs, MIN_EVIDENCE, 1 - MIN_EVIDENCE, dtype=np.float64)
    return np.asarray(np.log(clipped / (1 - clipped)))


def _find_contradiction(
    probs: Float32Array, others: Float32Array, classes: np.ndarray
) -> tuple[int, int] | None:
    """Return the class among ``classes`` that a teacher most firmly takes for another, and that."""
    anchors = find_anchors(others)
    answers = anchors.T @ probs
    top = answers.argmax(axis=1)
    firmness = np.minimum(answers.max(axis=1), (anchors * others).sum(axis=0)) * (top != classes)
    if firmness.max(initial=0) <= MIN_FIRMNESS:
        return None
    return int(classes[firmness.argmax()]), int(top[firmness.argmax()])
