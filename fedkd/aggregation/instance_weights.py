"""Instance weights from the odds of open-set models (:mod:`fedkd.models.open_set_model`).

If teacher k has odds o_k(x) ∝ p_k(x) / p_public(x), then Σ_k n_k o_k(x) p_k(c|x) is proportional to
the posterior of the pooled data, whatever the partition. Estimated odds are poorly calibrated, so
each class is scaled by s_kc until the mean of s_kc o_k(x) p_k(c|x) is the client's class frequency.
The instance weight is the sum over c. Its mean is at most 1, however large the reported odds.

A client could still spend all of that on a few samples and dictate their labels, so weights are
clipped at 2. Honest weights are peaked and lose mass to clipping, whereas flat ones lose none. Each
teacher's mean weight is therefore also limited to that of the median teacher. What remains is
enough for a backdoor, so a teacher also loses weight where a class's other teachers contradict it.
"""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Float32Array, Float64Array
from fedkd.aggregation.chunks import chunk_slices, read_teachers, weighted_sum
from fedkd.aggregation.ensemble import Ensemble

MIN_ODDS = 1e-9
MAX_ODDS = 1e3
# Bounds on the instance weight of a single sample.
MIN_WEIGHT = 1e-4
MAX_WEIGHT = 2.0
MAX_CLAIM_RATIO = 2.0  # of a teacher's mass on a class, to what the class's other teachers imply
# Honest teachers often exceed that limit a few times over, and a backdoor by orders of magnitude.
MIN_CONTRADICTION = 16.0
MIN_PEER_MASS = 0.05  # on a class, relative to a teacher's own; peers with less cannot judge it
MIN_RELATIVE_SUPPORT = 0.5  # for a teacher's class, relative to the median teacher's support
MIN_CLASSES_FOR_CREDIBILITY = 10  # With fewer, an honest but unusual site lost its credibility.
MIN_CLASS_SCALE = 1e-3  # for classes that a client lacks; zero would break logit averaging
MAX_AUGMENTED_ODDS = 2.0  # mean odds of the augmented samples, relative to the original ones
_TINY = 1e-30


def fit_instance_weights[EnsembleT: Ensemble](predictions: EnsembleT) -> EnsembleT:
    """Fit the class scales s on the original transfer samples, and apply them."""
    odds = predictions.odds
    assert odds is not None
    if _augmented_are_more_typical(odds, predictions.num_augmented):
        predictions = replace(predictions, num_augmented=0)
    mass = np.zeros((predictions.num_teachers, predictions.num_classes))
    counts = np.zeros((predictions.num_teachers, 1))
    original = replace(predictions, num_samples=predictions.num_samples - predictions.num_augmented)
    for rows in chunk_slices(original):
        mask = predictions.read_mask(rows).astype(np.float64)
        counts += mask.sum(axis=1, keepdims=True)
        for index, probs in enumerate(read_teachers(predictions, rows)):
            mass[index] += (mask[index] * odds[index, rows]) @ probs
    mass = np.where(counts > 0, mass / np.maximum(counts, 1), 1.0)
    total = mass.sum(axis=1, keepdims=True)
    priors = reported_priors(predictions)
    ratios = np.where(priors.any(axis=1, keepdims=True), priors * total / mass, 1.0)
    return apply_class_scales(predictions, np.maximum(ratios, MIN_CLASS_SCALE) / total)


def _augmented_are_more_typical(odds: AnyArray, num_augmented: int) -> bool:
    """Return whether most teachers find the augmented samples far more like their own data.

    This happens if augmentation fills in a column that the public rows lack. Class frequencies
    estimated from those rows alone would be biased.
    """
    if not 0 < num_augmented < odds.shape[1]:
        return False
    original = odds[:, :-num_augmented].mean(axis=1)
    augmented = odds[:, -num_augmented:].mean(axis=1)
    return bool((augmented > MAX_AUGMENTED_ODDS * original).mean() > 0.5)


def known_samples(predictions: Ensemble) -> BoolArray:
    """Mask out the samples on which all teachers have the minimum weight, shape (num_samples,)."""
    known = np.ones(predictions.num_samples, bool)
    if predictions.instance_weights is not None:
        known = predictions.instance_weights.max(axis=0) > np.float32(MIN_WEIGHT)
    # If most are unknown, the transfer set is off-domain and the student needs all of it.
    return known if known.mean() > 0.5 else np.ones_like(known)


def reported_priors(predictions: Ensemble) -> Float64Array:
    """Return class frequencies, shape (num_teachers, num_classes), with zero rows if unknown."""
    counts = predictions.class_counts
    if counts is None:
        return np.zeros((predictions.num_teachers, predictions.num_classes))
    totals = counts.sum(axis=1, keepdims=True)
    return np.asarray(counts / np.where(totals > 0, totals, 1), np.float64)


def apply_class_scales[EnsembleT: Ensemble](
    predictions: EnsembleT, scales: Float64Array, *, bounded: bool = True
) -> EnsembleT:
    """Compute instance weights from class scales.

    Args:
        predictions: The teachers' probabilities and odds.
        scales: Class scales, shape (num_teachers, num_classes).
        bounded: Whether to limit each teacher's influence, as targets for a student need.
    """
    raw = replace(predictions, prior_factors=None)
    weights = _unbounded_weights(raw, scales)
    weighted = replace(raw, class_scales=scales, prior_factors=scales)
    if bounded:
        weights = discount_unsupported(weighted, _clip_weights(weights))
    return replace(weighted, instance_weights=weights.clip(min=MIN_WEIGHT))


def _unbounded_weights(raw: Ensemble, scales: Float64Array) -> Float32Array:
    weights = np.empty((raw.num_teachers, raw.num_samples), np.float32)
    for rows in chunk_slices(raw):
        for index, probs in enumerate(read_teachers(raw, rows)):
            odds = 1.0 if raw.odds is None else raw.odds[index, rows]
            weights[index, rows] = odds * (probs * scales[index]).sum(axis=1)
    return weights


def _clip_weights(weights: Float32Array) -> Float32Array:
    return limit_mean_weights(weights.clip(MIN_WEIGHT, MAX_WEIGHT))


def class_credibility(predictions: Ensemble) -> Float64Array:
    """Return the confidence that each teacher has each class, from 0 to 1.

    It is 1 unless there are many classes, and this one's other teachers support far less of the
    teacher's mass than is usual, as for a backdoor's target. See :func:`discount_unsupported`.

    Args:
        predictions: The result of :func:`fit_instance_weights`. Without class scales, all are 1.

    Returns:
        Factors of shape (num_teachers, num_classes).
    """
    scales = predictions.class_scales
    if scales is None or predictions.num_classes < MIN_CLASSES_FOR_CREDIBILITY:
        return np.ones((predictions.num_teachers, predictions.num_classes))
    weights = _clip_weights(_unbounded_weights(replace(predictions, prior_factors=None), scales))
    weighted = replace(predictions, prior_factors=scales)
    return _credibility(weighted, _shares(weighted, weights))


def discount_unsupported(predictions: Ensemble, weights: Float32Array) -> Float32Array:
    """Lower a teacher's weight on samples where the other teachers of a class do not see it.

    Under label skew, each teacher supplies the same fraction of a class's mass n_k w_k p_kc on
    every sample. Mass above ``MAX_CLAIM_RATIO`` times that is unsupported, and a credible teacher
    loses it if it has ``MIN_CONTRADICTION`` times as much. The only teacher of a class therefore
    loses nothing. Neither does the only one that recognizes a sample, since the weight is
    multiplied by at least the teacher's share of that sample. That share is raised to the power of
    1 / :func:`class_credibility`, or it would leave enough weight for a backdoor.

    Args:
        predictions: The teachers' probabilities, with their class scales applied.
        weights: Instance weights w, shape (num_teachers, num_samples).

    Returns:
        Weights of the same shape, none of which is larger.
    """
    shares = _shares(predictions, weights)
    credibility = _credibility(predictions, shares)
    tolerances = 1 + (MIN_CONTRADICTION - 1) * credibility
    supported = np.zeros_like(shares)
    floors = shares / np.maximum(shares.sum(axis=0), _TINY)
    for index, rows, probs, limit in _limits(predictions, shares):
        mass = shares[index, rows, None] * probs
        supported[index, rows] = np.where(mass > tolerances[index] * limit, limit, mass).sum(axis=1)
        doubt = probs @ (1 - credibility[index])
        floors[index, rows] **= 1 / np.maximum(1 - doubt, _TINY)
    factors = np.maximum(floors, supported / shares.clip(_TINY))
    # A teacher without a share has no weight anyway, except as a fallback.
    return np.asarray(weights * np.where(shares > 0, factors.clip(max=1), 1), np.float32)


def _shares(predictions: Ensemble, weights: Float32Array) -> Float64Array:
    """Return n_k w_k with sizes that sum to 1, shape (num_teachers, num_samples)."""
    scales = predictions.client_sizes
    if predictions.trust_weights is not None:
        scales = scales * predictions.trust_weights
    shares = weights * (scales / max(scales.sum(), _TINY))[:, None]
    return np.asarray(shares * predictions.read_mask(slice(0, predictions.num_samples)))


def _class_masses(predictions: Ensemble, shares: Float64Array) -> Float64Array:
    """Return each teacher's total mass on each class, shape (num_teachers, num_classes)."""
    own = np.zeros((predictions.num_teachers, predictions.num_classes))
    for rows in chunk_slices(predictions):
        for index, probs in enumerate(read_teachers(predictions, rows)):
            own[index] += shares[index, rows] @ probs
    return own


def _limits(
    predictions: Ensemble, shares: Float64Array
) -> Iterator[tuple[int, slice, Float32Array, Float64Array]]:
    """Yield a teacher's index, a chunk's rows, its probabilities and their supported mass."""
    own = _class_masses(predictions, shares)
    others = own.sum(axis=0) - own
    ratios = MAX_CLAIM_RATIO * own / np.maximum(others, _TINY)
    is_only_teacher = others < MIN_PEER_MASS * own
    for rows in chunk_slices(predictions):
        total = weighted_sum(shares[:, rows], read_teachers(predictions, rows))
        for index, probs in enumerate(read_teachers(predictions, rows)):
            peers = total - shares[index, rows, None] * probs
            yield (
                index,
                rows,
                probs,
                np.where(is_only_teacher[index], np.inf, ratios[index] * peers),
            )


def _credibility(predictions: Ensemble, shares: Float64Array) -> Float64Array:
    """Return :func:`class_credibility` for the given shares."""
    supported = np.zeros((predictions.num_teachers, predictions.num_classes))
    if predictions.num_classes < MIN_CLASSES_FOR_CREDIBILITY:
        return np.ones_like(supported)
    for index, rows, probs, limit in _limits(predictions, shares):
        supported[index] += np.minimum(shares[index, rows, None] * probs, limit).sum(axis=0)
    own = _class_masses(predictions, shares)
    # With feature skew, all teachers have little support, and none stands out.
    typical = np.median(supported.sum(axis=1) / np.maximum(own.sum(axis=1), _TINY))
    expected = MIN_RELATIVE_SUPPORT * typical * own
    relative = np.divide(supported, expected, out=np.ones_like(own), where=expected > 0)
    return np.asarray(relative.clip(0, 1) ** 2)


def limit_mean_weights(weights: Float32Array) -> Float32Array:
    """Scale positive weights, shape (num_teachers, num_samples), to at most the median mean.

    >>> limit_mean_weights(np.float32([[2, 2], [1.5, 0.5], [0.5, 0.5]]))
    array([[1. , 1. ],
           [1.5, 0.5],
           [0.5, 0.5]], dtype=float32)
    """
    means = weights.mean(axis=1, keepdims=True)
    return np.asarray(weights * np.minimum(1, np.median(means) / means), np.float32)
