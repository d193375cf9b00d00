"""Merge teachers whose classes differ. Each speaks only about the odds among its own classes.

The *consensus* q is the distribution whose odds within each teacher's classes S_k come closest to
that teacher's, by cross-entropy (Vongkulbhisal et al., 2019). With the mixture m = Σ_k w_k p_k,
Hunter's (2004) update finds it: q_c ← m_c / Σ_{k: c ∈ S_k} w_k / q(S_k). A secure sum is one
teacher that has each class with some weight, its *coverage*, so the update divides by that.

That objective says nothing about the odds between unconnected classes, and it follows a class's
only teacher even if that always answers the class. The *evidence* settles both: the excess of each
probability over its own mean. The search starts from it, and it limits a class's frequency.
"""

from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.aggregation.chunks import compute_weights
from fedkd.aggregation.ensemble import AddedTeacher, Consensus, Ensemble
from fedkd.aggregation.means import mixture

NUM_UPDATES = 20
# Of a class's mean probability to its share of the evidence. That share understates a class that
# dominates a hard task, so a tighter limit costs accuracy there.
MAX_FREQUENCY_RATIO = 2.5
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
    weighted = replace(weighted, robust="none", prior_factors=None)
    total = mixture(weighted)
    weights = compute_weights(weighted, slice(0, len(total)), (), "size").T
    coverage = predictions.coverage.astype(np.float32)
    if parent is not None:
        ratio = np.float32(parent.num_samples / max(predictions.client_sizes.sum(), 1))
        total += ratio * parent.probs.astype(np.float32)
        weights = np.column_stack([weights, np.full(len(total), ratio)])
        coverage = np.vstack([coverage, parent.classes], dtype=np.float32)
    # What the teachers say about a class that none of them declares stays as it is.
    is_declared = coverage.any(axis=0)
    if parent is None and (coverage[:, is_declared] == 1).all():
        return predictions
    coverage[:, ~is_declared] = 1

    def update(probs: Float32Array) -> Float32Array:
        exposure = (weights / (probs @ coverage.T).clip(_TINY)) @ coverage
        return _normalize(np.where(exposure > 0, total / exposure.clip(_TINY), _TINY))

    shares = total / (weights @ coverage).clip(_MIN_EVIDENCE)
    probs = evidence = _normalize((shares - shares.mean(axis=0)).clip(0) + _MIN_EVIDENCE)
    for _ in range(NUM_UPDATES):
        probs = update(probs)
    limits = MAX_FREQUENCY_RATIO * evidence.mean(axis=0, dtype=np.float64)
    factors = _limit_frequencies(probs, np.where((coverage < 1).any(axis=0), limits, 1))
    return replace(predictions, consensus=Consensus(_normalize(probs * factors), factors, coverage))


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
