"""The features of a wide table, whose indicators are expanded one batch at a time."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import scipy

from fedkd._utils.arrays import BoolArray, Float32Array, Int32Array, Int64Array
from fedkd.columns.cells import release_memory, row_blocks
from fedkd.models.featurized import LazyRows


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
    # Counting first lets the blocks fill the result, so that they are never all in memory too.
    blocks = list(row_blocks(len(rows)))
    counts = [np.count_nonzero(features[rows[block]], axis=1) for block in blocks]
    starts = np.concatenate([[0], *counts]).cumsum()
    index_type = np.int32 if starts[-1] < 2**31 else np.int64
    release_memory()  # Arrays of this size cannot reuse the gaps that small ones have left.
    values = np.empty(starts[-1], np.float64)
    columns = np.empty(starts[-1], index_type)
    for block in blocks:
        part = scipy.sparse.csr_array(features[rows[block]])
        filled = slice(starts[block.start], starts[block.start] + part.nnz)
        values[filled] = part.data
        columns[filled] = part.indices
    shape = len(rows), features.shape[1]
    return scipy.sparse.csr_array((values, columns, starts.astype(index_type)), shape=shape)
