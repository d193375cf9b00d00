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
probability over its own mean. The search starts from it, and :mod:`.class_claims` limits each
frequency by it.

An output that includes several classes (:mod:`.nesting`) speaks about their sum. Each update
divides its probability among them as the consensus does.
"""

from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import (
    AnyArray,
    BoolArray,
    Float32Array,
    Float64Array,
    FloatArray,
    Int64Array,
)
from fedkd.aggregation.chunks import (
    chunk_slices,
    compute_weights,
    read_teacher,
    read_teachers,
    weighted_sum,
)
from fedkd.aggregation.class_claims import MIN_EVIDENCE, TINY, Claims, confirm_frequencies
from fedkd.aggregation.ensemble import (
    AddedTeacher,
    Consensus,
    Ensemble,
    has_secure_sum,
    list_groups,
)
from fedkd.aggregation.nesting import find_nesting

NUM_UPDATES = 20
MAX_COMPARED_SAMPLES = 8192  # on which the teachers' answers are compared, or 16 for each class
# An output is unused below both: its highest probability times the number of answered classes, and
# its standard deviation as a fraction of the teacher's highest.
MIN_PEAK, MIN_SPREAD = 0.5, 0.1
# In total variation, the disagreement of the teachers' means from which they are corrected, and
# from which in full. Unskewed teachers stay below the first, and Dirichlet(0.6) exceeds the second.
MIN_DISAGREEMENT, MAX_DISAGREEMENT = 0.04, 0.14
MAX_SKEW_IN_SUM = 0.3  # likewise, from a teacher's mean prediction to equal classes
SKEWED_COVERAGE = 0.5  # of the classes that such a teacher lacks
# Of a frequency to its limit, which is an estimate: from where the limit applies, and in full.
TOLERANCES = (1.5, 1.75)
RELATIVE_FREQUENCIES = (1.2, 1.8)  # likewise to that of equal classes, near which it takes little
MIN_ANSWERED = 1e-4  # a mean probability, well above that of the smoothing
MIN_RELATIVE_COUNT = 0.2  # of a class's samples to the mean class's


def find_answered_classes(probs: AnyArray) -> BoolArray:
    """Mark the outputs that a teacher uses, given probabilities (num_samples, num_classes).

    A network has an output for every class of its head, also for those that it never learned.
    """
    probs = np.asarray(probs[probs.any(axis=1)], np.float32)
    if not len(probs):
        return np.zeros(probs.shape[1], bool)
    peaks, spreads = probs.max(axis=0), probs.std(axis=0)
    is_low = peaks * len(np.unique(probs.argmax(axis=1))) < MIN_PEAK
    return np.asarray((peaks > 0) & ~(is_low & (spreads < MIN_SPREAD * spreads.max())))


def merge_class_sets[EnsembleT: Ensemble](
    predictions: EnsembleT,
    weighted: Ensemble,
    parent: AddedTeacher | None = None,
    *,
    finds_nesting: bool = True,
    only_if_nested: bool = False,
) -> EnsembleT:
    """Return a view in which each teacher takes the classes that it lacks from the consensus.

    Args:
        predictions: The teachers, with their ``coverage`` and any declared ``nesting``.
        weighted: The same with any trust and instance weights, which apply to the consensus.
        parent: An earlier student. It is one more teacher in the consensus, but not in the view.
        finds_nesting: Whether to look for more nesting than is declared.
        only_if_nested: Whether to return ``predictions`` if no output includes several classes.
    """
    assert predictions.coverage is not None
    count = predictions.num_teachers
    coverage = predictions.coverage.astype(np.float32)
    nesting = np.full(coverage.shape, -1) if predictions.nesting is None else predictions.nesting
    known = np.zeros(predictions.num_classes, bool)
    if parent is not None:
        known = parent.classes & (find_answered_classes(parent.probs) | ~coverage.any(axis=0))
        coverage = np.vstack([coverage, known], dtype=np.float32)
        nesting = np.vstack([nesting, np.full(len(known), -1)])
    is_declared = _are_grouped(nesting)
    is_kept = known | ((nesting >= 0) & ~is_declared).any(axis=0)
    is_resolved = ~coverage.any(axis=0) & (nesting >= 0).any(axis=0)
    # What the teachers say about a class that none of them declares stays as it is.
    coverage[:, ~coverage.any(axis=0) & ~is_resolved] = 1
    if (coverage == 1).all() and not is_declared.any():
        return predictions
    weighted = replace(weighted, prior_factors=None)
    own = ((coverage > 0) | (nesting >= 0)).astype(np.float32)
    claims = _compare(weighted, parent, own, coverage * ~is_declared)
    doubtful: dict[int, list[int]] = {}
    if claims.is_sum:  # A site covers the coarse class that it declares, but never answers it.
        is_resolved |= (claims.means < MIN_ANSWERED) & (coverage < 1).all(axis=0)
    elif finds_nesting:
        nesting, is_coarse, doubtful = find_nesting(claims, nesting, is_kept)
        is_resolved |= is_coarse
    is_grouped = _are_grouped(nesting)
    coverage = np.where(is_grouped, 1, coverage) * ~is_resolved
    if only_if_nested and not (is_grouped.any() or is_resolved.any()):
        return predictions
    weights = compute_weights(weighted, slice(0, weighted.num_samples), (), "size").T
    if not is_grouped.any():
        own[:count] *= _align_priors(weighted, own[:count], weights.mean(axis=0))
    is_single = (coverage > 0) & ~is_grouped
    total, groups = _sum_own_classes(weighted, own[:count], weights, is_single, nesting)
    if parent is not None:
        ratio = np.float32(parent.num_samples / max(predictions.client_sizes.sum(), 1))
        total += ratio * parent.probs.astype(np.float32) * is_single[-1]
        weights = np.column_stack([weights, np.full(len(total), ratio)])

    spread = total + groups[0] @ _normalize(groups[1] * ~is_resolved)
    shares = (spread / (weights @ coverage).clip(MIN_EVIDENCE)).clip(max=1)
    evidence = _normalize(((shares - shares.mean(axis=0)).clip(0) + MIN_EVIDENCE) * ~is_resolved)
    probs = _fit_odds(total, weights, coverage, evidence, groups)
    confirmation = confirm_frequencies(claims, is_resolved)
    is_rest = (is_grouped & (nesting == np.arange(len(is_resolved)))).any(axis=0)
    is_free = is_rest | is_resolved | (coverage == 1).all(axis=0) & ~is_grouped.any(axis=0)
    factors = _limit_frequencies(probs, np.where(is_free, 1, confirmation.limits))
    consensus = Consensus(
        _normalize(probs * factors),
        own[:count] * np.where(is_grouped[:count], 1, factors),
        coverage,
        nesting,
        tuple(found for found in confirmation.contradictions if found[0] < count),
        claims.is_sum
        and bool((claims.is_overrun[np.ix_(~is_resolved, ~is_resolved)].sum(1) > 1).any()),
        doubtful,
    )
    return replace(predictions, consensus=consensus)


def _are_grouped(nesting: Int64Array) -> BoolArray:
    """Mark the classes that share a teacher's output with another."""
    return np.array([list_groups(row).any(axis=0) for row in nesting])


def _compare(
    teachers: Ensemble, parent: AddedTeacher | None, own: Float32Array, coverage: Float32Array
) -> Claims:
    """Return the claims of the trusted teachers and any parent, on evenly spaced samples."""
    step = 1 + teachers.num_samples // max(MAX_COMPARED_SAMPLES, 16 * teachers.num_classes)

    def read(index: int) -> Float32Array:
        if parent is not None and index == teachers.num_teachers:
            return _normalize(parent.probs[::step] * own[index] + TINY)
        chunks = [
            read_teacher(teachers, index, rows)[-rows.start % step :: step].copy()
            for rows in chunk_slices(teachers)
        ]
        probs = _normalize(np.concatenate(chunks) * own[index])
        if teachers.mask is not None and (is_given := teachers.mask[index, ::step]).any():
            probs[~is_given] = probs[is_given].mean(axis=0)
        return probs

    if teachers.trust_weights is not None:
        coverage[np.flatnonzero(teachers.trust_weights == 0)] = 0
    return Claims(read, coverage)


def _fit_odds(
    total: Float32Array,
    weights: Float32Array,
    coverage: Float32Array,
    start: Float32Array,
    groups: tuple[Float32Array, Float32Array] | None = None,
) -> Float32Array:
    """Return the probabilities that fit the teachers' odds, shaped like ``total`` and ``start``."""

    def update(probs: Float32Array, exposure: Float32Array) -> Float32Array:
        mixture = total
        if groups is not None and len(groups[1]):
            masses, members = groups
            mixture = total + probs * ((masses / (probs @ members.T).clip(TINY)) @ members)
        return _normalize(mixture / exposure.clip(TINY) + TINY * (start > 0))

    if has_secure_sum(coverage):
        # A sum hides which classes go together. Assuming that they are independent helps in one
        # update, but further ones would favor the classes of teachers that have many.
        masses = (((start @ row)[:, None] + start * (1 - row)).clip(TINY) for row in coverage)
        return update(start, weighted_sum(weights.T, map(np.divide, coverage, masses, strict=True)))
    probs = start
    for _ in range(NUM_UPDATES):
        probs = update(probs, (weights / (probs @ coverage.T).clip(TINY)) @ coverage)
    return probs


def _align_priors(
    teachers: Ensemble, has_class: Float32Array, shares: Float32Array
) -> Float32Array:
    """Return factors like ``has_class`` toward the prior pooled by the teachers' ``shares``."""
    sums = np.full(has_class.shape, TINY)
    for rows in chunk_slices(teachers):
        mask = teachers.read_mask(rows)
        for index, probs in enumerate(read_teachers(teachers, rows)):
            sums[index] += mask[index] @ _normalize(probs * has_class[index]).astype(np.float64)
    means = _normalize(sums)
    pooled = (shares @ means)[None]
    fitted = _fit_odds(pooled, shares[None], has_class, pooled)
    disagreement = shares @ np.abs(_normalize(fitted * has_class + TINY) - means).sum(axis=1) / 2
    strength = np.interp(disagreement, (MIN_DISAGREEMENT, MAX_DISAGREEMENT), (0, 1))
    return np.asarray((pooled / means.clip(MIN_EVIDENCE)) ** strength, np.float32)


def _sum_own_classes(
    teachers: Ensemble,
    factors: Float32Array,
    weights: Float32Array,
    is_single: BoolArray,
    nesting: Int64Array,
) -> tuple[Float32Array, tuple[Float32Array, Float32Array]]:
    """Return the mixture of the outputs that are one class, and the others apart from it.

    Args:
        teachers: The teachers.
        factors: Their corrections, which are 0 for the classes that they lack. A network leaves
            some probability on those, which each update would amplify.
        weights: Their weights, shape (num_samples, num_teachers).
        is_single: Marks each one's outputs that are one class.
        nesting: The classes of its other outputs.

    Returns:
        The mixture, shape (num_samples, num_classes). For the other outputs, their weighted
        probabilities (num_samples, num_outputs) and their classes (num_outputs, num_classes).
    """
    members = [list_groups(row).astype(np.float32) for row in nesting[: len(factors)]]
    total = np.zeros((teachers.num_samples, teachers.num_classes), np.float32)
    masses = np.empty((teachers.num_samples, sum(map(len, members))), np.float32)
    for rows in chunk_slices(teachers):
        parts = []
        for index, probs in enumerate(read_teachers(teachers, rows)):
            own = _normalize(probs * factors[index]) * weights[rows, index, None]
            total[rows] += own * is_single[index]
            parts.append(own @ members[index].T)
        masses[rows] = np.hstack(parts)
    return total, (masses, np.vstack(members))


def classes_in_sum(mean: FloatArray, has_class: BoolArray, nesting: Int64Array) -> Float64Array:
    """Return how far a teacher with this mean prediction covers each class in a secure sum.

    Nobody can correct a skewed teacher there, and dividing by the coverage would add to its bias.
    It therefore counts as one that partly has all classes. The classes of one output share its
    coverage, as they share its probability. All arrays have shape (num_classes,).
    """
    shares = has_class.astype(np.float64)
    for members in list_groups(nesting):
        shares[members] = 1 / max(has_class[members].sum(), 1)
    skew = np.abs(mean - shares * has_class / (shares @ has_class)).sum() / 2
    lacking = 1 if has_class.sum() == 1 else SKEWED_COVERAGE * (skew >= MAX_SKEW_IN_SUM)
    return np.where(shares > 0, shares, lacking)


def find_scarce_classes(probs: FloatArray) -> BoolArray:
    """Mark the classes that few samples have, given soft labels (num_samples, num_classes)."""
    counts = np.bincount(probs.argmax(axis=1), minlength=probs.shape[1])
    return np.asarray(counts < MIN_RELATIVE_COUNT * counts.mean())


def _limit_frequencies(probs: Float32Array, limits: Float64Array) -> Float32Array:
    """Return factors of at most 1 with which no class's mean exceeds its limit, (num_classes,)."""
    factors = np.ones(len(limits), np.float32)
    means = probs.mean(axis=0, dtype=np.float64).clip(TINY)
    strength = np.interp(means / limits.clip(TINY), TOLERANCES, (0, 1))
    strength *= np.interp(means * np.count_nonzero(means > TINY), RELATIVE_FREQUENCIES, (0, 1))
    limits = np.where(strength > 0, means * (limits / means) ** strength, 1)
    for _ in range(NUM_UPDATES):
        means = _normalize(probs * factors).mean(axis=0, dtype=np.float64)
        if (means <= limits).all():
            break
        factors = np.minimum(factors * limits / means.clip(TINY), 1).astype(np.float32)
    return factors


def _normalize(values: FloatArray) -> Float32Array:
    return np.asarray(values / values.sum(axis=1, keepdims=True), np.float32)
