"""Means of the teachers: one distribution a row out of many teachers'.

The teachers are read one after another, a block of rows at a time, and added up. Where the intake
asks for a robust centre it stands in place of either mean.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch

from fedkd.aggregation.blocks import (
    read_blocks,
    read_teachers,
    row_blocks,
    weighted_sum,
    weights_of,
)
from fedkd.aggregation.robust import robust_centre
from fedkd.aggregation.weights import Scheme
from fedkd.arrays import Float32Array
from fedkd.protocol.intake import Intake


def mixture(intake: Intake, scheme: Scheme = "size", *, normalise: bool = True) -> Float32Array:
    """Return Σ_k w_k p_k of every row, (rows, labels); ``normalise`` makes the weights sum to 1."""
    return _mean(intake, scheme, normalise, _arithmetic_means)


def geometric_mean(intake: Intake, scheme: Scheme = "size") -> Float32Array:
    """Return softmax(Σ_k w_k log p_k) of every row, (rows, labels), which is ∝ Π_k p_k^{w_k}."""
    return _mean(intake, scheme, True, _geometric_means)


def _arithmetic_means(intake: Intake, rows: slice, weights: Float32Array) -> Float32Array:
    return weighted_sum(weights, read_teachers(intake, rows))


def _geometric_means(intake: Intake, rows: slice, weights: Float32Array) -> Float32Array:
    logs = (np.log(probs, out=probs) for probs in read_teachers(intake, rows))
    return torch.softmax(torch.from_numpy(weighted_sum(weights, logs)), dim=1).numpy()


def _mean(
    intake: Intake,
    scheme: Scheme,
    normalise: bool,
    mean: Callable[[Intake, slice, Float32Array], Float32Array],
) -> Float32Array:
    """Return the ``mean`` of every row, (rows, labels), which takes the rows and their weights."""
    if intake.robust != "none":
        blocks = read_blocks(intake, scheme)
        centres = [robust_centre(intake.robust, weights, probs) for probs, weights in blocks]
        return np.concatenate(centres).astype(np.float32)
    result = np.empty((intake.rows, intake.labels), np.float32)
    for rows in row_blocks(intake):
        answers = read_teachers(intake, rows)  # for weights that depend on them, read twice
        weights = weights_of(intake, rows, answers, scheme, normalise=normalise)
        result[rows] = mean(intake, rows, weights)
    return result
