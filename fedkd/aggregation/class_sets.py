"""Merge teachers whose classes differ. Each speaks only about the odds among its own classes.

The *consensus* q is the distribution whose odds within each teacher's classes S_k come closest to
that teacher's, by cross-entropy (Vongkulbhisal et al., 2019). With the mixture m = Σ_k w_k p_k,
Hunter's (2004) update finds it: q_c ← m_c / Σ_{k: c ∈ S_k} w_k / q(S_k). A secure sum is one
teacher that has each class with some weight, its *coverage*.

Teachers that learned from skewed classes contradict each other, and chains of their odds would add
up the errors. The more their mean predictions disagree, the further each is first moved to the mean
of all.

The objective says nothing about the odds between unconnected classes, and it follows a class's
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
# In total variation, the disagreement of the teachers' means from which they are corrected, and
# from which in full. Unskewed teachers stay below the first, and Dirichlet(0.6) exceeds the second.
MIN_DISAGREEMENT, MAX_DISAGREEMENT = 0.04, 0.14
MAX_SKEW_IN_SUM = 0.3  # likewise, from a teacher's mean prediction to equal classes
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
    weighted = replace(weighted, prior_factors=None)
    own = (coverage[: predictions.num_teachers] > 0).astype(np.float32)
    weights = compute_weights(weighted, slice(0, weighted.num_samples), (), "size").T
    own *= _align_priors(weighted, own, weights.mean(axis=0))
    total = _sum_own_classes(weighted, own, weights)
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
    probs = _normalize(probs * factors)
    return replace(predictions, consensus=Consensus(probs, own * factors, coverage))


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


def _align_priors(
    teachers: Ensemble, has_class: Float32Array, shares: Float32Array
) -> Float32Array:
    """Return factors like ``has_class`` toward the prior pooled by the teachers' ``shares``."""
    sums = np.full(has_class.shape, _TINY)
    for rows in chunk_slices(teachers):
        mask = teachers.read_mask(rows)
        for index, probs in enumerate(read_teachers(teachers, rows)):
            sums[index] += mask[index] @ _normalize(probs * has_class[index]).astype(np.float64)
    means = _normalize(sums)
    pooled = (shares @ means)[None]
    fitted = _fit_odds(pooled, shares[None], has_class, pooled)
    disagreement = shares @ np.abs(_normalize(fitted * has_class + _TINY) - means).sum(axis=1) / 2
    strength = np.interp(disagreement, (MIN_DISAGREEMENT, MAX_DISAGREEMENT), (0, 1))
    return np.asarray((pooled / means.clip(_MIN_EVIDENCE)) ** strength, np.float32)


def _sum_own_classes(
    teachers: Ensemble, factors: Float32Array, weights: Float32Array
) -> Float32Array:
    """Return the mixture, given ``weights`` of shape (num_samples, num_teachers).

    The ``factors`` of each teacher are 0 for the classes that it lacks. A network leaves some
    probability on those, which each update would amplify.
    """
    total = np.empty((teachers.num_samples, teachers.num_classes), np.float32)
    for rows in chunk_slices(teachers):
        read = zip(read_teachers(teachers, rows), factors, strict=True)
        total[rows] = weighted_sum(weights[rows].T, (_normalize(p * own) for p, own in read))
    return total


def classes_in_sum(mean: FloatArray, has_class: BoolArray) -> BoolArray:
    """Return the classes that a teacher with this mean prediction covers in a secure sum.

    Nobody can correct a skewed teacher there, and dividing by the coverage would add to its bias.
    It therefore counts as one that has all classes. Both arrays have shape (num_classes,).
    """
    skew = np.abs(mean - has_class / has_class.sum()).sum() / 2
    return np.asarray(has_class | (skew >= MAX_SKEW_IN_SUM or has_class.sum() == 1))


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


def _normalize(values: FloatArray) -> Float32Array:
    return np.asarray(values / values.sum(axis=1, keepdims=True), np.float32)
