"""Merge teachers whose classes differ. Each speaks only about the odds among its own classes.

The *consensus* q is the distribution whose odds within each teacher's classes S_k come closest to
that teacher's, by cross-entropy (Vongkulbhisal et al., 2019). With the mixture m = Σ_k w_k p_k,
Hunter's (2004) update finds it: q_c ← m_c / Σ_{k: c ∈ S_k} w_k / q(S_k). A secure sum is one
teacher that has each class with some weight, its *coverage*.

That objective says nothing about the odds between unconnected classes, and it follows a class's
only teacher even if that always answers the class. The *evidence* settles both: the excess of each
probability over its own mean. The search starts from it. It also limits the frequency of a class
whose probability hardly depends on the sample.
"""

from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import BoolArray, Float32Array, Float64Array, FloatArray
from fedkd.aggregation.chunks import chunk_slices, compute_weights, read_teachers, weighted_sum
from fedkd.aggregation.ensemble import AddedTeacher, Consensus, Ensemble

NUM_UPDATES = 20
# Of a class's explained variance to the median class's. Above it, a class may well be dominant.
MIN_RELATIVE_VARIANCE = 0.25
MIN_RELATIVE_COUNT = 0.2  # of a class's samples to the mean class's
_MIN_EVIDENCE = 1e-3  # so that no class is ruled out
_TINY = 1e-12


def merge_class_sets[EnsembleT: Ensemble](
    predictions: EnsembleT, weighted: Ensemble, parent: AddedTeacher | None = None
) -> EnsembleT:
    """Return a view in which each teacher takes the classes that it lacks from the consensus.

    Args:
        predictions: The teachers, with their ``coverage``.
        weighted: The same with any trust and instance weights, which apply to the consensus.
        parent: An earlier student. It is one more teacher in the consensus, but not in the view.
    """
    assert predictions.coverage is not None
    coverage = predictions.coverage.astype(np.float32)
    if parent is not None:
        coverage = np.vstack([coverage, parent.classes], dtype=np.float32)
    # What the teachers say about a class that none of them declares stays as it is.
    coverage[:, ~coverage.any(axis=0)] = 1
    if (coverage == 1).all():
        return predictions
    total, weights = _sum_own_classes(replace(weighted, prior_factors=None), coverage)
    if parent is not None:
        ratio = np.float32(parent.num_samples / max(predictions.client_sizes.sum(), 1))
        total += ratio * parent.probs.astype(np.float32)
        weights = np.column_stack([weights, np.full(len(total), ratio)])

    shares = (total / (weights @ coverage).clip(_MIN_EVIDENCE)).clip(max=1)
    evidence = _normalize((shares - shares.mean(axis=0)).clip(0) + _MIN_EVIDENCE)
    probs = _fit_odds(total, weights, coverage, evidence)
    means = shares.mean(axis=0, dtype=np.float64)
    explained = shares.var(axis=0, dtype=np.float64) / (means * (1 - means)).clip(_MIN_EVIDENCE)
    is_flat = explained < MIN_RELATIVE_VARIANCE * np.median(explained)
    limits = np.where(
        is_flat & (coverage < 1).any(axis=0), evidence.mean(axis=0, dtype=np.float64), 1
    )
    factors = _limit_frequencies(probs, limits)
    return replace(predictions, consensus=Consensus(_normalize(probs * factors), factors, coverage))


def _fit_odds(
    total: Float32Array, weights: Float32Array, coverage: Float32Array, start: Float32Array
) -> Float32Array:
    """Return the probabilities that fit the teachers' odds, shaped like ``total`` and ``start``."""
    if ((coverage > 0) & (coverage < 1)).any():
        # A sum hides which classes go together. Assuming that they are independent helps in one
        # update, but further ones would favor the classes of teachers that have many.
        masses = ((start @ row)[:, None] + start * (1 - row) for row in coverage)
        exposure = weighted_sum(weights.T, map(np.divide, coverage, masses, strict=True))
        return _normalize(total / exposure.clip(_TINY) + _TINY)
    probs = start
    for _ in range(NUM_UPDATES):
        exposure = (weights / (probs @ coverage.T).clip(_TINY)) @ coverage
        probs = _normalize(total / exposure.clip(_TINY) + _TINY)
    return probs


def _sum_own_classes(
    teachers: Ensemble, coverage: Float32Array
) -> tuple[Float32Array, Float32Array]:
    """Return the mixture, and its weights of shape (num_samples, num_teachers).

    A network leaves some probability on the classes that it lacks. Each update would amplify that.
    """
    weights = compute_weights(teachers, slice(0, teachers.num_samples), (), "size")
    total = np.empty((teachers.num_samples, teachers.num_classes), np.float32)
    for rows in chunk_slices(teachers):
        read = enumerate(read_teachers(teachers, rows))
        own = (_normalize(probs * (coverage[index] > 0)) for index, probs in read)
        total[rows] = weighted_sum(weights[:, rows], own)
    return total, weights.T


def find_scarce_classes(probs: FloatArray) -> BoolArray:
    """Mark the classes that few samples have, given soft labels (num_samples, num_classes)."""
    counts = np.bincount(probs.argmax(axis=1), minlength=probs.shape[1])
    return np.asarray(counts < MIN_RELATIVE_COUNT * counts.mean())


def _limit_frequencies(probs: Float32Array, limits: Float64Array) -> Float32Array:
    """Return factors of at most 1 with which no class's mean exceeds its limit, (num_classes,)."""
    factors = np.ones(len(limits), np.float32)
    for _ in range(NUM_UPDATES):
        means = _normalize(probs * factors).mean(axis=0, dtype=np.float64)
        if (means <= limits).all():
            break
        factors = np.minimum(factors * limits / means.clip(_TINY), 1).astype(np.float32)
    return factors


def _normalize(values: Float32Array) -> Float32Array:
    return np.asarray(values / values.sum(axis=1, keepdims=True), np.float32)
