"""Sparse TF-IDF features of the hashed n-grams of :mod:`fedkd.models.bow.ngrams`."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray, Float32Array, Float64Array, Int32Array, Int64Array
from fedkd._utils.model_records import corrupt_model_error
from fedkd.cache.memory import SizedCache
from fedkd.models.bow.ngrams import (
    MAX_CACHED_NGRAMS,
    NUM_RANGES,
    as_documents,
    count_ngrams,
    word_buckets,
)

if TYPE_CHECKING:
    from torch import Tensor

MAX_FEATURES = 2**26  # Selecting columns allocates eight bytes per feature, used or not.
IDF_POWER = 1.5
NGRAM_WEIGHT = 0.5  # of bigrams and character trigrams


@dataclass(frozen=True)
class SparseInputs:
    """A sparse feature matrix in compressed sparse row (CSR) format, with one row per sample."""

    matrix: scipy.sparse.csr_matrix
    lengths: None = None

    def __len__(self) -> int:
        return int(self.matrix.shape[0])

    def concat(self, other: SparseInputs) -> SparseInputs:
        """Return these samples, followed by those of ``other``."""
        return SparseInputs(scipy.sparse.vstack([self.matrix, other.matrix], format="csr"))

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return the samples at ``indices`` as arguments for ``SparseEmbeddingBag.sum_bags``.

        Args:
            indices: Sample indices, shape (batch_size,).
        """
        import torch  # noqa: PLC0415

        # SciPy's indexing spends a fifth of a training step on checks and on building a matrix.
        matrix = self.matrix
        starts = matrix.indptr[:-1][indices]
        sizes = matrix.indptr[1:][indices] - starts
        offsets = sizes.cumsum(dtype=sizes.dtype) - sizes
        entries: slice | Int64Array
        if len(indices) and (starts - offsets == starts[0]).all():  # consecutive samples
            entries = slice(starts[0], starts[0] + sizes.sum())
        else:
            entries = (starts - offsets).repeat(sizes) + np.arange(sizes.sum())
        columns = matrix.indices[entries]
        arrays = {"columns": columns, "values": matrix.data[entries], "offsets": offsets}
        return {name: torch.from_numpy(array) for name, array in arrays.items()}


@dataclass(frozen=True, eq=False)
class TfIdf:
    """L2-normalized sublinear TF-IDF, (1 + ln tf) · idf, over hash buckets.

    Attributes:
        num_features: Number of hash buckets in each range.
        buckets: Sorted buckets selected during fitting. Only these get a feature column.
        idf: IDF weight of each selected bucket.
    """

    num_features: int
    buckets: Int32Array
    idf: Float32Array

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TfIdf) and self._digest == other._digest

    def __hash__(self) -> int:
        return hash(self._digest)

    @cached_property
    def _digest(self) -> tuple[int, bytes]:
        arrays = self.buckets.tobytes() + self.idf.tobytes()
        return self.num_features, hashlib.sha256(arrays).digest()

    @classmethod
    def from_saved(
        cls, folder: Path, num_features: int, buckets: Int32Array, idf: Float32Array
    ) -> TfIdf:
        """Restore a saved featurizer.

        Args:
            folder: The model's directory, for error messages.
            num_features: Number of hash buckets in each range.
            buckets: The buckets that have a column, in increasing order, shape (num_columns,).
            idf: Their IDF weights, shape (num_columns,).

        Raises:
            ModelError: If the shapes differ, or the buckets are empty, unsorted or out of range.
        """
        if num_features > MAX_FEATURES:
            raise corrupt_model_error("num_features", folder, f"it exceeds {MAX_FEATURES:,}")
        if buckets.ndim != 1 or idf.shape != buckets.shape:
            raise corrupt_model_error("weights", folder, "each bucket needs one IDF weight")
        is_sorted = (buckets[1:] > buckets[:-1]).all()  # np.diff could overflow
        end = NUM_RANGES * num_features
        if not len(buckets) or buckets[0] < 0 or buckets[-1] >= end or not is_sorted:
            raise corrupt_model_error("buckets", folder, "buckets are unsorted or out of range")
        return cls(num_features, buckets, idf)

    @classmethod
    def fit(cls, texts: Sequence[str], num_features: int) -> TfIdf:
        """Fit IDF weights for all tokens and prefixes, and for other n-grams of at least two texts.

        The weight is (ln((1 + n)/(1 + df)) + 1)^1.5. The exponent boosts rare words, which SGD
        learns slowly. The other n-grams are many, so their weights are halved.
        """
        texts = as_documents(texts)
        seen, frequency = np.unique(count_ngrams(texts, num_features).indices, return_counts=True)
        if not len(seen):
            seen = np.zeros(1, np.int32)
            frequency = np.zeros(1, np.intp)
        is_word = np.isin(seen, word_buckets(texts, num_features), kind="table")
        idf = (np.log((1 + len(texts)) / (1 + frequency)) + 1) ** IDF_POWER
        idf[~is_word] *= NGRAM_WEIGHT
        keep = is_word | (frequency != 1)  # A frequency of 0 is the placeholder for empty texts.
        buckets = seen[keep]
        idf = idf[keep]
        return cls(num_features, buckets.astype(np.int32), idf.astype(np.float32))

    def transform(self, texts: Sequence[str]) -> SparseInputs:
        """Return TF-IDF features, which must not be modified. Unknown n-grams are ignored."""
        return _cached_transform(self, tuple(as_documents(texts)))


def _transform(tfidf: TfIdf, documents: Sequence[str]) -> SparseInputs:
    matrix = count_ngrams(documents, tfidf.num_features)[:, tfidf.buckets]
    idf = tfidf.idf[matrix.indices].astype(np.float64)
    rows = np.arange(len(documents)).repeat(np.diff(matrix.indptr))
    matrix.data = normalized_tfidf(matrix.data, idf, rows).astype(np.float32)
    return SparseInputs(matrix)


# The students of all rounds have the same features. An entry also keeps its featurizer in memory.
_cached_transform = SizedCache(
    _transform, lambda inputs: inputs.matrix.nnz + sum(inputs.matrix.shape), MAX_CACHED_NGRAMS
)


def normalized_tfidf(counts: AnyArray, idf: Float64Array, row: AnyArray) -> Float64Array:
    """Compute (1 + ln tf) · idf for the entries of a sparse matrix and L2-normalize each row.

    The term counts, IDF weights, row indices and result all have shape (num_nonzeros,).
    """
    values = (1 + np.log(counts)) * idf
    weights: Float64Array = values / np.sqrt(np.bincount(row, values * values))[row]
    return weights
