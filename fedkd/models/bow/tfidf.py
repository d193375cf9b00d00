"""Texts as sparse rows of unit norm: TF-IDF of hashed word uni- and bigrams."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import AnyArray, Float32Array, Float64Array, Int32Array, Int64Array
from fedkd.errors import ModelError, expected
from fedkd.models.bow.ngrams import count_ngrams, word_buckets
from fedkd.models.inputs import RaggedIndex

IDF_POWER, BIGRAM_WEIGHT = 1.5, 0.5


@dataclass(frozen=True)
class SparseInputs:
    """TF-IDF rows of unit norm, without their zeros.

    Attributes:
        ragged: where each row's nonzeros lie.
        columns: their columns, (nonzeros,).
        values: their values, (nonzeros,).
    """

    ragged: RaggedIndex
    columns: Int32Array
    values: Float32Array

    lengths: None = None

    def __len__(self) -> int:
        return len(self.ragged)

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return the bags of ``indices`` as :class:`BowNetwork` takes them."""
        flat, begins = self.ragged.gather(indices)
        return {
            "columns": torch.from_numpy(self.columns[flat]),
            "values": torch.from_numpy(self.values[flat]),
            "begins": torch.from_numpy(begins.astype(np.int32)),
        }


@dataclass(frozen=True)
class TfIdf:
    """Sublinear TF-IDF over hash buckets, of unit L2 norm: (1 + ln tf) · weight.

    With 2^18 buckets words rarely collide, and only those met in training cost memory and time.

    Attributes:
        num_features: number of hash buckets.
        buckets: those in use, sorted, (columns,).
        idf: weight of each, (columns,).
    """

    num_features: int
    buckets: Int32Array
    idf: Float32Array

    @classmethod
    def from_saved(
        cls, folder: Path, num_features: int, buckets: Int32Array, idf: Float32Array
    ) -> TfIdf:
        """Return what the files of ``folder`` hold; raise :class:`ModelError` for no such buckets.

        The other arguments are the attributes.
        """
        if buckets.ndim != 1 or idf.shape != buckets.shape:
            relation = "hold one features.idf value per bucket"
            raise ModelError(expected("weights", str(folder), relation, "saving it anew"))
        is_sorted = (buckets[1:] > buckets[:-1]).all()  # their differences may overflow
        if not len(buckets) or buckets[0] < 0 or buckets[-1] >= num_features or not is_sorted:
            relation = f"be sorted numbers below {num_features}"
            raise ModelError(expected("buckets", str(folder), relation, "saving it anew"))
        return cls(num_features, buckets, idf)

    @classmethod
    def fit(cls, texts: Sequence[str], num_features: int) -> TfIdf:
        """Weigh all words and the bigrams of two texts by (ln((1 + n)/(1 + df)) + 1)^1.5.

        Bigrams weigh half of that: there are more of them, and they would have most of a text's
        norm. Rare words weigh more than usual, since descent learns them last.
        """
        frequency = np.bincount(count_ngrams(texts, num_features).indices, minlength=num_features)
        is_word = np.zeros(num_features, bool)
        is_word[word_buckets(texts, num_features)] = True
        buckets = np.flatnonzero(frequency)
        buckets = buckets[is_word[buckets] | (frequency[buckets] >= 2)]
        if not len(buckets):
            buckets = np.zeros(1, np.int64)
        idf = (np.log((1 + len(texts)) / (1 + frequency[buckets])) + 1) ** IDF_POWER
        idf[~is_word[buckets]] *= BIGRAM_WEIGHT
        return cls(num_features, buckets.astype(np.int32), idf.astype(np.float32))

    def transform(self, texts: Sequence[str]) -> SparseInputs:
        """Return the texts as unit rows; a text without a known word is an empty row."""
        counts = count_ngrams(texts, self.num_features)
        column = np.full(self.num_features, -1, np.int32)
        column[self.buckets] = np.arange(len(self.buckets), dtype=np.int32)
        columns = column[counts.indices]
        in_use = columns >= 0
        row = np.repeat(np.arange(len(texts)), np.diff(counts.indptr))[in_use]
        columns = columns[in_use]
        values = normalized_tfidf(counts.data[in_use], self.idf[columns].astype(np.float64), row)
        start = np.zeros(len(texts) + 1, np.int64)
        np.cumsum(np.bincount(row, minlength=len(texts)), out=start[1:])
        return SparseInputs(RaggedIndex(start), columns, values.astype(np.float32))


def normalized_tfidf(counts: AnyArray, idf: Float64Array, row: Int64Array) -> Float64Array:
    """Return (1 + ln tf) · idf, (nonzeros,), each row scaled to unit L2 norm.

    Args:
        counts: tf, how often a word occurs in its text, (nonzeros,).
        idf: weight of each of these words, (nonzeros,).
        row: text that each belongs to, (nonzeros,).
    """
    values = (1 + np.log(counts)) * idf
    weights: Float64Array = values / np.sqrt(np.bincount(row, values * values))[row]
    return weights
