"""Membership inference on summed statistics. A higher score means "more likely a member".

The attacker knows some of the samples in a sum. It subtracts them, uses them to predict the rest,
and tests whether the remainder deviates toward a candidate (Homer et al., 2008).
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd.generators import GeneratorKind, HashedTextKind, TableKind, TextKind
from fedkd.generators.column_partitions import FEATURE_SCALE
from fedkd.generators.discriminant import normalize

PSEUDO_COUNT = 0.05
RIDGE = 0.1  # relative to the mean variance


def statistic_scores(
    kind: GeneratorKind,
    total: Mapping[str, AnyArray],
    known: tuple[Any, Int64Array],
    candidates: tuple[Any, Int64Array],
) -> dict[str, Float64Array]:
    """Run every attack that applies to a kind of statistics.

    Args:
        kind: The kind, which encodes the inputs.
        total: The released arrays, with the kind's shapes.
        known: The samples in ``total`` that the attacker knows, and labels of shape (num_known,).
        candidates: The samples to score, and labels of shape (num_candidates,).

    Returns:
        Scores of shape (num_candidates,), by attack.
    """
    released = np.asarray(total[kind.class_array], np.float64)
    known_sums = kind.compute(*known, None)[kind.class_array].astype(np.float64)
    num_unknown = (released - known_sums) @ kind.size_weights
    num_known = known_sums @ kind.size_weights
    # The other kinds count the samples in their first column.
    columns = slice(None) if isinstance(kind, TableKind) else slice(1, None)
    released = released[:, columns]
    known_sums = known_sums[:, columns]
    inputs, labels = candidates
    cells = cells_of(kind, inputs)
    means = known_sums / num_known.clip(1)[:, None]
    excess = released - known_sums - num_unknown[:, None] * means
    directions = _whitened_deviations(
        cells_of(kind, known[0]), known[1], cells, labels, is_sparse=kind.has_only_counts
    )
    scores = {"class-sums": (directions * excess[labels]).sum(axis=1)}
    if isinstance(kind, TableKind | TextKind):
        scores["counts"] = count_scores(released / kind.unit, known_sums / kind.unit, cells, labels)
    if "moments" in total:
        gram = kind.gram.decode(np.asarray(total["moments"], np.float64))  # type: ignore[attr-defined]  # Kinds with moments have it.
        features = [features_of(kind, rows)[:, : len(gram)] for rows in (known[0], inputs)]
        scores["second-moments"] = moment_scores(gram, *features)
    return scores


def count_scores(
    released: Float64Array, known: Float64Array, cells: Float64Array, labels: Int64Array
) -> Float64Array:
    """Return the Poisson log-likelihood ratio that each candidate is among the unknown samples.

    A member adds to all of its cells, so one empty cell rules a candidate out.

    Args:
        released: Counts, shape (num_classes, num_cells). A column of zeros counts as suppressed.
        known: The counts of the samples that the attacker knows, in the same shape.
        cells: What each candidate would add, shape (num_candidates, num_cells).
        labels: The candidates' classes, shape (num_candidates,).

    Example:
        >>> released, known = np.array([[3.0, 2.0]]), np.array([[2.0, 2.0]])
        >>> np.sign(count_scores(released, known, np.eye(2), np.zeros(2, np.int64)))
        array([ 1., -1.])
    """
    is_released = released.any(axis=0)
    known = known * is_released
    unknown = (released - known).clip(0)
    ratio = unknown.sum(axis=1, keepdims=True) / known.sum(axis=1, keepdims=True).clip(1)
    evidence = np.log((unknown + PSEUDO_COUNT) / (ratio * (known + 0.5) + PSEUDO_COUNT))
    return np.asarray(((cells > 0) * is_released * evidence[labels]).sum(axis=1))


def moment_scores(gram: Float64Array, known: Float64Array, features: Float64Array) -> Float64Array:
    """Return the drop in each candidate's leverage, relative to the known samples.

    Args:
        gram: The released Gram matrix in any unit, shape (dim, dim). Withheld entries are zero.
        known: Features of the samples that the attacker knows, shape (num_known, dim).
        features: Those of the candidates, shape (num_candidates, dim).
    """

    def leverage(matrix: Float64Array) -> Float64Array:
        values, vectors = np.linalg.eigh(matrix)
        values = values.clip(0) / max(values.clip(0).mean(), 1e-100)
        return np.asarray(np.square(features @ vectors) @ (1 / (values + RIDGE**2)) + 1e-12)

    return leverage((known.T @ known) * (gram != 0)) / leverage(gram)


def features_of(kind: GeneratorKind, inputs: Any) -> Float64Array:
    """Return the vectors whose moments the kind releases, shape (num_samples, num_features)."""
    if isinstance(kind, TableKind):
        pairs = zip(kind.features, kind.encode(inputs).T, strict=True)
        return np.asarray(np.hstack([table[cells] for table, cells in pairs]) / FEATURE_SCALE)
    if isinstance(kind, TextKind | HashedTextKind):
        return np.asarray(kind.encode(inputs).toarray(), np.float64)
    return normalize(inputs)


def cells_of(kind: GeneratorKind, inputs: Any) -> Float64Array:
    """Return the vectors whose class sums the kind releases, shape (num_samples, num_values)."""
    if not isinstance(kind, TableKind):
        return features_of(kind, inputs)
    cells = np.zeros((len(inputs), kind.spans[-1].stop))
    np.put_along_axis(cells, kind.encode(inputs) + [span.start for span in kind.spans], 1, axis=1)
    return cells


def _whitened_deviations(
    known: Float64Array,
    known_labels: Int64Array,
    cells: Float64Array,
    labels: Int64Array,
    *,
    is_sparse: bool,
) -> Float64Array:
    """Return unit vectors from the class means to the candidates, in the shape of ``cells``."""
    means = np.zeros((1 + max(known_labels.max(), labels.max()), known.shape[1]))
    np.add.at(means, known_labels, known)
    means /= np.bincount(known_labels, minlength=len(means)).clip(1)[:, None]
    deviations = cells - means[labels]
    if is_sparse:  # Counts are nearly independent, with a variance close to their mean.
        return normalize(deviations / (means[labels] + PSEUDO_COUNT))
    centered = known - means[known_labels]
    covariance = centered.T @ centered
    ridge = max(np.diag(covariance).mean(), 1e-100)
    return normalize(np.linalg.solve(covariance + ridge * np.eye(len(covariance)), deviations.T).T)
