"""Sparse TF-IDF features of the hashed n-grams of :mod:`fedkd.models.bow.ngrams`."""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import scipy

from fedkd._utils.arrays import Float32Array, Int32Array, Int64Array
from fedkd._utils.model_records import corrupt_model_error
from fedkd.cache.memory import SizedStore
from fedkd.models.bow.ngrams import (
    ENTRY_NGRAMS,
    MAX_CACHED_COUNTS,
    MAX_CACHED_NGRAMS,
    NUM_RANGES,
    NgramCounts,
    count_ngrams,
)

if TYPE_CHECKING:
    from torch import Tensor

MAX_FEATURES = 2**26  # The table of columns has eight bytes per feature, used or not.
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
        frequency = np.zeros(NUM_RANGES * num_features, np.int32)
        is_word = np.zeros(len(frequency), bool)
        blocks = list(count_ngrams(texts, num_features))
        for block in blocks:
            buckets = block.buckets
            np.add.at(frequency, buckets, np.int32(1))
            is_word[buckets[block.is_word]] = True
        seen = np.flatnonzero(is_word | (frequency > 1))
        is_large = frequency.sum() + ENTRY_NGRAMS * len(texts) > MAX_CACHED_COUNTS
        if not len(seen):
            seen = np.zeros(1, np.intp)  # a placeholder for empty texts
        frequency, is_word = frequency[seen], is_word[seen]
        idf = (np.log((1 + len(texts)) / (1 + frequency)) + 1) ** IDF_POWER
        idf[~is_word] *= NGRAM_WEIGHT
        tfidf = cls(num_features, seen.astype(np.int32), idf.astype(np.float32))
        if is_large:  # Training transforms these texts next, which would count them again.
            _features.update({(tfidf, tuple(texts)): _transform(tfidf, blocks)})
        return tfidf

    def transform(self, texts: Sequence[str]) -> SparseInputs:
        """Return TF-IDF features, which must not be modified. Unknown n-grams are ignored."""
        key = self, tuple(texts)
        for features in _features.look_up([key]).values():
            return features
        features = _transform(self, count_ngrams(key[1], self.num_features))
        _features.update({key: features})
        return features


def _transform(tfidf: TfIdf, blocks: Iterable[NgramCounts]) -> SparseInputs:
    weighed = [_weigh(tfidf, counts) for counts in blocks] or [_weigh(tfidf, NgramCounts([]))]
    parts = zip(*weighed, strict=True)
    values, columns, sizes = map(np.concatenate, parts)
    arrays = values, columns, np.concatenate([[0], sizes.cumsum()])
    return SparseInputs(scipy.sparse.csr_matrix(arrays, (len(sizes), len(tfidf.buckets))))


def _weigh(tfidf: TfIdf, counts: NgramCounts) -> tuple[Float32Array, Int32Array, Int64Array]:
    """Compute (1 + ln tf) · idf for the n-grams that have a column, and L2-normalize each row.

    Returns:
        The values and their columns, both of shape (num_nonzeros,), and each text's number of them.
    """
    columns = _column_numbers(tfidf).take(counts.buckets)
    (known,) = (columns > 0).nonzero()
    columns = columns.take(known) - 1
    offsets = known.searchsorted(counts.offsets)
    sizes = offsets[1:] - offsets[:-1]
    values = np.log(counts.counts.take(known))
    values += 1
    values *= tfidf.idf.take(columns)
    (rows,) = sizes.nonzero()
    values /= np.sqrt(np.add.reduceat(values * values, offsets[rows])).repeat(sizes[rows])
    return values.astype(np.float32), columns, sizes


@lru_cache(maxsize=2)
def _column_numbers(tfidf: TfIdf) -> Int32Array:
    """Return each bucket's column, counted from 1, or 0 if it has none."""
    numbers = np.zeros(NUM_RANGES * tfidf.num_features, np.int32)
    numbers[tfidf.buckets] = np.arange(1, len(tfidf.buckets) + 1)
    return numbers


# The students of all rounds have the same features. An entry also keeps its featurizer in memory.
_features = SizedStore[SparseInputs](
    lambda inputs: inputs.matrix.nnz + sum(inputs.matrix.shape), MAX_CACHED_NGRAMS
)
