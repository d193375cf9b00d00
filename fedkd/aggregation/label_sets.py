"""Conversion of probabilities between the student's classes and a teacher's own label set.

A teacher's label set is an integer vector ``groups`` of shape (num_classes,). Student classes with
equal entries form one class of the teacher, and -1 marks a class that it does not know.
"""

from __future__ import annotations

import numpy as np

from fedkd._utils.array_checks import as_array
from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd.errors import ArgumentError

_TINY = 1e-12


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


def split_groups(probs: AnyArray, groups: Int64Array) -> AnyArray:
    """Divide each group's total probability evenly among its classes. Unknown classes get 0.

    Args:
        probs: One teacher's probabilities or class counts, shape (..., num_classes).
        groups: The teacher's group of each class, or -1 if unknown, shape (num_classes,).

    Returns:
        Probabilities with the shape of ``probs``.

    Example:
        >>> split_groups(np.array([0.8, 0.0, 0.0, 0.2]), np.array([0, 0, -1, 3])).round(2)
        array([0.4, 0.4, 0. , 0.2])
    """
    membership = np.asarray(groups[:, None] == np.unique(groups[groups >= 0]), np.float32)
    totals = probs @ membership + _TINY
    totals /= totals.sum(axis=-1, keepdims=True)
    return np.asarray(totals / membership.sum(axis=0) @ membership.T, probs.dtype)


def as_groups(groups: object, shape: tuple[int, ...]) -> Int64Array:
    """Validate label sets of shape (num_teachers, num_classes), or raise ``ValueError``."""
    array = as_array("groups", groups)
    is_integer = array.shape == shape and array.dtype.kind in "iu"
    # The cast comes first, since it makes the largest unsigned integers negative.
    if not is_integer or (array.astype(np.int64).max(axis=1) < 0).any():
        message = f"$key must be integers of shape {shape}, with a known class for each teacher."
        raise ArgumentError(message, key="groups")
    return array.astype(np.int64)
