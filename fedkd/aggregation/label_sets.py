"""Aggregation of teachers with different label sets (after Vongkulbhisal et al., CVPR 2019).

A teacher's label set is an integer vector ``groups`` of shape (num_classes,). Student classes with
equal entries form one class of the teacher, and -1 marks a class that it does not know.
"""

from __future__ import annotations

import numpy as np
import scipy

from fedkd._utils.array_checks import as_array
from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd.errors import ArgumentError

MAX_ITERATIONS = 1000
TOLERANCE = 1e-5
_TINY = 1e-12


def membership(groups: Int64Array) -> AnyArray:
    """Return the 0/1 matrix of a label set, shape (num_classes, num_teacher_classes)."""
    return np.asarray(groups[:, None] == np.unique(groups[groups >= 0]), np.float32)


def merge_groups(probs: AnyArray, groups: Int64Array) -> AnyArray:
    """Express probabilities in a teacher's label set, conditioned on the classes that it knows.

    Args:
        probs: Probabilities of the student classes, shape (..., num_classes).
        groups: The label set, shape (num_classes,), with entries below ``num_classes``.

    Returns:
        Probabilities with the shape of ``probs``. Group g has its total in column g.

    Example:
        >>> merge_groups(np.array([0.1, 0.1, 0.6, 0.2]), np.array([0, 0, -1, 3])).round(2)
        array([0.5, 0. , 0. , 0.5])
    """
    totals = (probs + _TINY) @ np.equal.outer(groups, np.arange(len(groups)))
    return np.asarray(totals / totals.sum(axis=-1, keepdims=True), probs.dtype)


def split_groups(
    probs: AnyArray, groups: Int64Array, reference: AnyArray | None = None
) -> AnyArray:
    """Divide each group's total probability among its classes, evenly or like ``reference``.

    Unknown classes get their probability in ``reference``, or 0 without one.

    Args:
        probs: One teacher's probabilities, shape (..., num_classes).
        groups: The teacher's group of each class, or -1 if unknown, shape (num_classes,).
        reference: Probabilities with the shape of ``probs``, or None to divide evenly.
    """
    matrix = membership(groups)
    known = groups >= 0
    shares = known / known.sum() if reference is None else reference
    totals = probs @ matrix + _TINY
    totals *= (shares @ known / totals.sum(axis=-1))[..., None]
    return np.asarray(shares * (totals / (shares @ matrix) @ matrix.T + ~known), probs.dtype)


def maximize_likelihood(probs: AnyArray, weights: AnyArray, groups: Int64Array) -> AnyArray:
    """Maximize Σ_k w_k Σ_g p_k(g) log(q(g) / q(classes known to k)) for each sample.

    Minorization-maximization (Hunter, 2004) starts from the evenly split mixture, which settles
    whatever the likelihood leaves undetermined.

    Args:
        probs: Probabilities, shape (num_teachers, num_samples, num_classes).
        weights: Weights, shape (num_teachers, num_samples).
        groups: Each teacher's group of each class, or -1 if unknown,
            shape (num_teachers, num_classes).

    Returns:
        The maximizer q, shape (num_samples, num_classes).
    """
    label_sets, inverse = np.unique(groups, axis=0, return_inverse=True)
    matrices = [membership(row) for row in label_sets]
    known = scipy.sparse.csr_array(1.0 * (label_sets >= 0))
    weighted = probs * weights[..., None].astype(np.float64)
    masses = [weighted[inverse == i].sum(axis=0) @ m + _TINY for i, m in enumerate(matrices)]
    mass = np.hstack(masses)
    total = np.stack([m.sum(axis=1) for m in masses], axis=1)
    matrix = scipy.sparse.csr_array(np.hstack(matrices))
    q = mass / matrix.sum(axis=0) @ matrix.T
    active = np.arange(len(mass))
    for _ in range(MAX_ITERATIONS):
        old = q[active]
        new = old * (mass[active] / (old @ matrix) @ matrix.T)
        new /= (total[active] / (old @ known.T) @ known).clip(min=_TINY)
        q[active] = (new / new.sum(axis=1, keepdims=True)).clip(min=_TINY)
        active = active[abs(q[active] - old).max(axis=1) > TOLERANCE]
        if not len(active):
            break
    return np.asarray(q)


def as_groups(groups: object, shape: tuple[int, ...]) -> Int64Array:
    """Validate label sets of shape (num_teachers, num_classes), or raise ``ValueError``."""
    array = as_array("groups", groups)
    is_integer = array.shape == shape and array.dtype.kind in "iu"
    # The cast comes first, since it makes the largest unsigned integers negative.
    if not is_integer or (array.astype(np.int64).max(axis=1) < 0).any():
        message = f"$key must be integers of shape {shape}, with a known class for each teacher."
        raise ArgumentError(message, key="groups")
    return array.astype(np.int64)
