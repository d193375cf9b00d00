"""Streaming computation of the weighted mean and covariance of each class's embeddings."""

import mmap
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray

CHUNK_SIZE = 8192


@dataclass(frozen=True)
class Moments:
    """Weighted first and second moments of samples x, in float64.

    Attributes:
        weight: Total weight Σ w.
        mean: Weighted mean, shape (dim,).
        scatter: Scatter matrix Σ w (x − mean)(x − mean)ᵀ, shape (dim, dim).
    """

    weight: float
    mean: Float64Array
    scatter: Float64Array

    @classmethod
    def empty(cls, dim: int) -> Moments:
        """Return the zero weight, mean and scatter matrix of an empty set of embeddings."""
        return cls(0.0, np.zeros(dim), np.zeros((dim, dim)))

    @property
    def covariance(self) -> Float64Array:
        """The weighted covariance matrix, or zeros if the total weight is 0."""
        return self.scatter / (self.weight or 1.0)

    def merge(self, other: Moments) -> Moments:
        """Return the pooled mean and scatter matrix of two sets of samples (Chan et al., 1979)."""
        total = self.weight + other.weight
        if not other.weight or not self.weight:
            return self if not other.weight else other
        delta = other.mean - self.mean
        scatter = self.scatter + other.scatter
        scatter += np.outer(delta, delta) * (self.weight * other.weight / total)
        return Moments(total, self.mean + delta * (other.weight / total), scatter)


def chunk_moments(chunk: FloatArray, weights: FloatArray) -> Moments:
    """Compute the weighted moments of a chunk of samples.

    Float16 and float32 inputs are multiplied in float32, which is twice as fast as float64.

    Args:
        chunk: Samples, shape (num_samples, dim).
        weights: Non-negative sample weights, shape (num_samples,).
    """
    members = np.flatnonzero(weights > 0)
    if not len(members):
        return Moments.empty(chunk.shape[1])
    is_double = chunk.dtype.itemsize > 4
    weights = np.asarray(weights, np.float64)[members]
    rows = chunk if len(members) == len(chunk) else chunk[members]
    rows = np.asarray(rows, np.float64 if is_double else np.float32)
    weight = float(weights.sum())
    mean = (weights.astype(rows.dtype) @ rows).astype(np.float64) / weight
    shift = mean.astype(rows.dtype)
    centered = (rows - shift) * np.sqrt(weights).astype(rows.dtype)[:, None]
    # The transpose is Fortran-ordered, so BLAS needs no copy. syrk fills only one triangle.
    syrk: Callable[..., FloatArray] = (
        scipy.linalg.blas.dsyrk if is_double else scipy.linalg.blas.ssyrk
    )
    upper = np.triu(syrk(1.0, centered.T)).astype(np.float64)
    rounding = mean - shift
    scatter = upper + np.triu(upper, 1).T - weight * np.outer(rounding, rounding)
    return Moments(weight, mean, scatter)


def class_moments(
    embeddings: FloatArray, weights: FloatArray, chunk_size: int = CHUNK_SIZE
) -> tuple[Moments, ...]:
    """Compute per-class moments of embeddings, given weights of shape (num_samples, num_classes).

    A memory-mapped input of any length needs O(chunk_size · dim + num_classes · dim²) memory.
    """
    moments = [Moments.empty(embeddings.shape[1]) for _ in range(weights.shape[1])]
    mapping: object = embeddings
    while isinstance(mapping, np.ndarray):
        mapping = mapping.base
    for start in range(0, len(embeddings), chunk_size):
        chunk = np.asarray(embeddings[start : start + chunk_size])
        for index, class_weights in enumerate(weights[start : start + len(chunk)].T):
            moments[index] = moments[index].merge(chunk_moments(chunk, class_weights))
        if isinstance(mapping, mmap.mmap) and hasattr(mmap, "MADV_DONTNEED"):
            mapping.madvise(mmap.MADV_DONTNEED)  # release the pages that were just read
    return tuple(moments)
