"""Weighted mean and scatter of each label's rows, streamed: they need not fit in memory."""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from scipy import linalg

from fedkd._utils.arrays import Float64Array, FloatArray

CHUNK_SIZE = 8192


@dataclass(frozen=True)
class Moments:
    """Weighted first and second moments of some rows x, float64.

    Attributes:
        weight: Σ w.
        mean: Σ w x / Σ w, (D,).
        scatter: Σ w (x − mean)(x − mean)ᵀ, (D, D).
    """

    weight: float
    mean: Float64Array
    scatter: Float64Array

    @classmethod
    def empty(cls, dim: int) -> Moments:
        """Return the moments of no rows of this width."""
        return cls(0.0, np.zeros(dim), np.zeros((dim, dim)))

    @property
    def covariance(self) -> Float64Array:
        """The scatter over the weight (D, D); zeros where nothing has weight."""
        return self.scatter / (self.weight or 1.0)

    def merge(self, other: Moments) -> Moments:
        """Return the moments of both sets of rows together (Chan et al. 1979)."""
        total = self.weight + other.weight
        if not other.weight or not self.weight:
            return self if not other.weight else other
        step = other.mean - self.mean
        scatter = self.scatter + other.scatter
        scatter += np.outer(step, step) * (self.weight * other.weight / total)
        return Moments(total, self.mean + step * (other.weight / total), scatter)


def chunk_moments(chunk: FloatArray, weights: FloatArray) -> Moments:
    """Return the moments of one block (rows, D) with weights (rows,) ≥ 0.

    Rows of float16 and float32 are multiplied in float32 and added up over blocks in float64:
    twice as fast, with an error far below theirs of representation. Others use float64.
    """
    members = np.flatnonzero(weights > 0)
    if not len(members):
        return Moments.empty(chunk.shape[1])
    exact = chunk.dtype.itemsize > 4
    weights = np.asarray(weights, np.float64)[members]
    rows = chunk if len(members) == len(chunk) else chunk[members]
    rows = np.asarray(rows, np.float64 if exact else np.float32)
    weight = float(weights.sum())
    mean = (weights.astype(rows.dtype) @ rows).astype(np.float64) / weight
    shift = mean.astype(rows.dtype)
    centred = (rows - shift) * np.sqrt(weights).astype(rows.dtype)[:, None]
    # The transpose of a C array is what BLAS takes as it is; only one triangle is computed.
    upper = (linalg.blas.dsyrk if exact else linalg.blas.ssyrk)(1.0, centred.T)
    upper = np.triu(upper).astype(np.float64)
    rounding = mean - shift
    scatter = upper + np.triu(upper, 1).T - weight * np.outer(rounding, rounding)
    return Moments(weight, mean, scatter)


def class_moments(
    embeddings: FloatArray, weights: FloatArray, chunk_size: int = CHUNK_SIZE
) -> tuple[Moments, ...]:
    """Return the moments of each label from embeddings (rows, D) and weights (rows, labels).

    Reads ``embeddings`` in blocks and keeps none of them: a memory-mapped file of any length takes
    O(chunk_size · D + labels · D²) bytes.
    """
    moments = [Moments.empty(embeddings.shape[1]) for _ in range(weights.shape[1])]
    for start, block in iter_chunks(embeddings, chunk_size):
        block_weights = weights[start : start + len(block)]
        for label in range(len(moments)):
            moments[label] = moments[label].merge(chunk_moments(block, block_weights[:, label]))
    return tuple(moments)


def iter_chunks(
    embeddings: FloatArray, chunk_size: int = CHUNK_SIZE
) -> Iterator[tuple[int, FloatArray]]:
    """Yield (first row, block) over all rows; pages of a memory-mapped file are let go."""
    mapping = getattr(embeddings, "_mmap", None)
    for start in range(0, len(embeddings), chunk_size):
        yield start, np.asarray(embeddings[start : start + chunk_size])
        if isinstance(mapping, mmap.mmap) and hasattr(mmap, "MADV_DONTNEED"):
            mapping.madvise(mmap.MADV_DONTNEED)
