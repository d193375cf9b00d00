"""The interface through which aggregation reads predictions, whether in memory or on disk."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from fedkd._utils.arrays import (
    BoolArray,
    Float32Array,
    Float64Array,
    FloatArray,
    GenericArray,
    Int64Array,
)

PROB_FLOOR = 1e-6  # added to every probability, so that logarithms are finite


def smooth_probs(probs: GenericArray, prior_factors: Float64Array | None = None) -> Float64Array:
    """Add 1e-6 to a teacher's probabilities, apply any class prior correction and renormalize.

    ``probs`` has shape (num_samples, num_classes) and ``prior_factors`` has shape (num_classes,).
    The server computes the same values in float32 in :func:`fedkd.aggregation.chunks.read_teacher`.
    """
    floored = np.asarray(probs, np.float64) + PROB_FLOOR
    if prior_factors is not None:
        floored *= prior_factors
    return np.asarray(floored / floored.sum(axis=-1, keepdims=True), np.float64)


def correct_bias(
    bias: Float64Array | None, prior_factors: Float64Array | None
) -> Float64Array | None:
    """Correct each teacher's mean prediction on random inputs for its class prior.

    Both arrays have shape (num_teachers, num_classes) or (num_classes,).
    """
    return bias if bias is None or prior_factors is None else smooth_probs(bias, prior_factors)


@dataclass(frozen=True)
class Ensemble(ABC):
    """Teacher predictions on a public dataset, with lazy corrections, e.g. for class priors.

    Attributes:
        num_samples: Size of the public dataset.
        num_classes: Number of classes.
        client_sizes: Training set sizes n_k, shape (num_teachers,).
        bias: Optional mean predictions b_k on random inputs, shape (num_teachers, num_classes).
        density_ratios: Density of each sample under the client's data relative to the public data,
            shape (num_teachers, num_samples), if requested.
        mask: Available predictions, shape (num_teachers, num_samples), or None if all are. Missing
            predictions are read as uniform and must get zero weight.
        prior_factors: Prior-correction factors, shape (num_teachers, num_classes), if any.
        prior_strength: Exponent of the prior correction, from 0 to 1.
        trust_weights: Weight multipliers, shape (num_teachers,) or (num_teachers, num_samples).
        robust: Byzantine-robust aggregation rule that replaces the weighted mean.
    """

    num_samples: int
    num_classes: int
    client_sizes: Float64Array
    bias: Float64Array | None = None
    density_ratios: Float64Array | None = None
    mask: BoolArray | None = None
    prior_factors: Float64Array | None = None
    prior_strength: float = 0.0
    trust_weights: Float64Array | None = None
    robust: Literal["none", "median", "trimmed-mean", "geometric-median"] = "none"

    @property
    def num_teachers(self) -> int:
        """Number of teachers."""
        return len(self.client_sizes)

    @property
    def groups(self) -> Int64Array | None:
        """Label sets, shape (num_teachers, num_classes), or None if all are the student's."""
        return None

    @abstractmethod
    def read(self, teacher_index: int, rows: slice) -> Float32Array:
        """Return a copy of a teacher's raw probabilities, shape (chunk_size, num_classes)."""

    def read_mask(self, rows: slice) -> Float32Array:
        """Return a 0/1 mask of available predictions, shape (num_teachers, num_samples)."""
        if self.mask is None:
            return np.ones((self.num_teachers, rows.stop - rows.start), np.float32)
        return self.mask[:, rows].astype(np.float32)


@dataclass(frozen=True)
class ArrayEnsemble(Ensemble):
    """An ensemble backed by an array of shape (num_samples, num_teachers, num_classes)."""

    probs: FloatArray = field(kw_only=True)

    def read(self, teacher_index: int, rows: slice) -> Float32Array:
        """Copy a teacher's probabilities from the array."""
        return np.array(self.probs[rows, teacher_index], np.float32, order="C")
