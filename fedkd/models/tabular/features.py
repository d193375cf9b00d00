"""The features of a wide table, whose indicators are expanded one batch at a time."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import scipy

from fedkd._utils.arrays import BoolArray, Float32Array, Int32Array, Int64Array
from fedkd._utils.columns import row_blocks
from fedkd.models.inputs import LazyRows


@dataclass(frozen=True)
class TableFeatures:
    """A matrix of shape (num_samples, dim) that takes one integer per category, however many exist.

    Attributes:
        scores: The first features, one per numeric column, shape (num_samples, num_numeric).
        flags: The indicators that follow them, shape (num_samples, num_flags).
        active: The feature that each category sets to 1, or -1 for none, shape
            (num_samples, num_categorical).
        words: The last features: a CSR matrix per text column, shape (num_samples, num_words).
        dim: Number of features.
    """

    scores: Float32Array
    flags: BoolArray
    active: Int32Array
    words: tuple[Any, ...]
    dim: int

    @property
    def shape(self) -> tuple[int, int]:
        """The shape of the expanded matrix."""
        return len(self), self.dim

    def __len__(self) -> int:
        return len(self.scores)

    def __getitem__(self, rows: slice | Int64Array) -> Float32Array:
        """Return the features of some rows, shape (num_selected, dim)."""
        active = self.active[rows]
        features = np.zeros((len(active), self.dim), np.float32)
        is_known = active >= 0
        positions = active + self.dim * np.arange(len(active))[:, None]
        features.put(positions[is_known], 1)
        width = self.scores.shape[1]
        features[:, :width] = self.scores[rows]
        features[:, width : width + self.flags.shape[1]] = self.flags[rows]
        if self.words:
            words = np.hstack([matrix[rows].toarray() for matrix in self.words])
            features[:, -words.shape[1] :] = words
        return features


def to_sparse(features: Float32Array | LazyRows, rows: Int64Array) -> Any:
    """Return some rows as a float64 CSR matrix, shape (num_selected, dim).

    Args:
        features: All rows, shape (num_samples, dim).
        rows: Indices into them, shape (num_selected,).
    """
    blocks = (scipy.sparse.csr_array(features[rows[block]]) for block in row_blocks(len(rows)))
    matrix: Any = scipy.sparse.vstack(list(blocks), format="csr")
    matrix.data = matrix.data.astype(np.float64)
    return matrix
