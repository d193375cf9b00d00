"""Shrink a student's logits along the minor axes of the ground cost, where they are mostly noise.

The *axes* are the eigenvectors of the centered cost matrix, as in classical scaling. For ordered
classes, the first two are the trend and the curvature of the logits, and the others tell neighbors
apart. Independent teachers show how much of the variance along each axis is sampling noise. Each
minor axis keeps the rest, relative to the major ones, as in a Wiener filter.

If the geometry does not suit the data, all axes are equally reliable, and nothing is shrunk.
"""

from typing import NamedTuple

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.aggregation.chunks import chunk_slices, compute_weights, read_teachers
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.weights import WeightingScheme
from fedkd.calibration.scaling import MIN_PROB, match_prior

NUM_MAJOR_AXES = 2  # Shrinking the curvature too stops the student from predicting middle classes.
MIN_RELIABILITY = 0.05
# Shrinking favors a class's larger neighbors, and so costs it F1. Nothing is shrunk if a class has
# less than this fraction of the mean frequency.
MIN_RELATIVE_FREQUENCY = 0.25
# Otherwise, it applies at the first strength with which each class keeps this many predictions.
STRENGTHS = (1.0, 0.75, 0.5, 0.25)
MIN_KEPT_PREDICTIONS = 0.85


class Shrinkage(NamedTuple):
    """The map from logits z to z @ ``matrix`` + ``intercepts``."""

    matrix: Float64Array
    intercepts: Float64Array

    def apply(self, probs: Float64Array) -> Float64Array:
        """Shrink the probabilities ``probs``, shape (num_samples, num_classes)."""
        return softmax(np.log(probs.clip(MIN_PROB)) @ self.matrix + self.intercepts)


def cost_axes(cost: Float64Array) -> Float64Array:
    """Return the axes as columns, the major ones first, shape (num_classes, num_classes − 1).

    >>> abs(cost_axes(abs(np.subtract.outer(range(3), range(3))))).round(2).T.tolist()
    [[0.71, 0.0, 0.71], [0.41, 0.82, 0.41]]
    """
    contrasts = scipy.linalg.null_space(np.ones((1, len(cost))))
    return np.asarray(contrasts @ np.linalg.eigh(contrasts.T @ (cost + cost.T) @ contrasts)[1])


def axis_variances(
    teachers: Ensemble, weighting: WeightingScheme, cost: Float64Array
) -> Float64Array | None:
    """Return the noise variance and the whole variance of the teachers' mean logits on each axis.

    The shape is (2, num_classes − 1). It is None without a minor axis or a second teacher.
    """
    if len(cost) <= NUM_MAJOR_AXES + 1 or teachers.num_teachers < 2:
        return None
    first = next(chunk_slices(teachers, teachers.num_teachers))
    rows = slice(0, min(first.stop, teachers.num_samples - teachers.num_augmented))
    probs = list(read_teachers(teachers, rows))
    weights = compute_weights(teachers, rows, probs, weighting).astype(np.float64)[..., None]
    scores = np.log(np.stack(probs).clip(MIN_PROB)) @ cost_axes(cost)
    # The teachers' own class frequencies are no noise.
    is_given = weights > 0
    counts = is_given.sum(axis=1, keepdims=True).clip(1)
    scores -= scores.sum(axis=1, keepdims=True, where=is_given) / counts
    mean = (weights * scores).sum(axis=0)
    freedom = (weights - np.square(weights)).sum()
    if freedom < 1 or not mean.var(axis=0).all():
        return None
    noise = np.square(weights * (scores - mean)).sum(axis=(0, 1)) / freedom
    return np.stack([noise, mean.var(axis=0)])


def fit_shrinkage(
    probs: Float64Array, variances: Float64Array, cost: Float64Array
) -> Shrinkage | None:
    """Return the shrinkage for a student, or None if that would cost a class its predictions.

    Args:
        probs: The student's predictions on the transfer set, shape (num_samples, num_classes).
        variances: The result of :func:`axis_variances`.
        cost: The ground cost, shape (num_classes, num_classes).
    """
    frequencies = probs.mean(axis=0)
    axes = cost_axes(cost)
    logits = np.log(probs.clip(MIN_PROB))
    own = (logits @ axes).var(axis=0)
    if frequencies.min() < MIN_RELATIVE_FREQUENCY / len(cost) or not own[0]:
        return None
    noise, total = variances
    # What rounds have added to an axis since the independent teachers counts as signal.
    total = np.maximum(total, own * total[0] / own[0])
    reliability = (1 - noise / total).clip(MIN_RELIABILITY)
    removed = (1 - reliability / reliability[:NUM_MAJOR_AXES].max()).clip(0)
    removed[:NUM_MAJOR_AXES] = 0
    if not removed.any():
        return None
    center = logits.mean(axis=0)
    for strength in STRENGTHS:
        matrix = np.eye(len(cost)) - strength * (axes * removed) @ axes.T
        # Only the variation is shrunk, so each class keeps its frequency.
        shrinkage = Shrinkage(matrix, center - center @ matrix)
        shift = match_prior(shrinkage.apply(probs), frequencies)
        shrinkage = Shrinkage(matrix, shrinkage.intercepts + shift)
        if (_count(shrinkage.apply(probs)) >= MIN_KEPT_PREDICTIONS * _count(probs)).all():
            return shrinkage
    return None


def _count(probs: Float64Array) -> Float64Array:
    return np.bincount(probs.argmax(axis=1), minlength=probs.shape[1]).astype(np.float64)
