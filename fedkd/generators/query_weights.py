"""Express any sample as weights on the queries, so that a client can vote on them.

The map depends on the queries alone, and takes one sample at a time. A matrix product would round
each row according to its position, which a hostile server could amplify; see
:mod:`fedkd.models.rowwise`.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.generators.column_partitions import NumericBins
from fedkd.generators.hashed_texts import NUM_HASHES, hash_ngrams
from fedkd.generators.tables import TableKind
from fedkd.models.bow.tfidf import TfIdf
from fedkd.text import tokenize

# Chosen on six of the quality suite's twelve tables, and checked on the others.
CATEGORY_SCALE = 0.6  # of an indicator, where a numeric column spans -1 to 1
RBF_WEIGHT = 2.0
BIAS = 0.3  # the weight that all samples share, relative to the typical norm of the others
WHITENING_RIDGE = 0.05  # relative to the total variance
MIN_EIGENVALUE = 1e-4  # likewise
_NUM_BINS = 48  # of the grid along which a numeric column is scaled
_TINY = 1e-12


class QueryWeights(ABC):
    """A map from samples to vectors of L2 norm at most 1.

    Attributes:
        basis: Orthonormal columns that span all such vectors, shape (size, rank).
    """

    basis: Float64Array

    @abstractmethod
    def of(self, samples: Any) -> Callable[[int], Float64Array]:
        """Return a function from a sample's index to its weights, shape (size,)."""


def query_weights(queries: Inputs, size: int) -> QueryWeights:
    """Return the weights on ``size`` queries, for table rows, embeddings or texts.

    Example:
        >>> from fedkd.data.types.text import Texts
        >>> query_weights(Texts(["good film", "bad"]), 4).of(["Bad!"])(0).round(2).tolist().count(0)
        2
    """
    if isinstance(queries, TableRows | Embedded):
        return KernelWeights(queries, size)
    return WordWeights(queries, size)


class KernelWeights(QueryWeights):
    """Whitened Nyström features (Williams and Seeger, 2001) of a linear plus an RBF kernel.

    They are rotated back onto the first ``size`` queries, so that they do not depend on the signs
    and rotations that a machine chooses for the eigenvectors. Embeddings are passed as an array.
    """

    def __init__(self, queries: TableRows | Embedded, size: int) -> None:
        self._layout = None
        if isinstance(queries, TableRows):
            self._layout = TableKind(2, to_data_schema(queries.schema), _NUM_BINS, moments=0)
        vectors = self._vectors(queries)
        self._center = np.nansum(vectors, axis=0) / np.isfinite(vectors).sum(axis=0).clip(1)
        centered = np.nan_to_num(vectors - self._center)
        self._scale = math.sqrt(np.square(centered).sum(axis=1).mean()) + _TINY
        self._queries = centered[:size] / self._scale
        self._squares = np.square(self._queries).sum(axis=1)
        gram = np.array([self._similarities(query) for query in self._queries])
        self._mean = gram.mean(axis=0)
        values, directions = np.linalg.eigh(gram - self._mean - self._mean[:, None] + gram.mean())
        is_kept = values > MIN_EIGENVALUE * max(values.sum(), 1)
        values = values[is_kept]
        directions = directions[:, is_kept]
        damped = values + WHITENING_RIDGE * values.sum()
        gains = (values * damped * (values / damped).sum() / size) ** -0.5
        self._whitening = ((directions * gains) @ directions.T).astype(np.float32)
        self.basis = np.insert(directions, 0, size**-0.5, axis=1)

    def of(self, samples: Any) -> Callable[[int], Float64Array]:
        """Return a function from a sample's index to its unit vector, shape (size,)."""
        vectors = np.nan_to_num(self._vectors(samples) - self._center) / self._scale
        constant = BIAS * self.basis[:, 0]

        def weigh(row: int) -> Float64Array:
            centered = self._similarities(vectors[row].copy()) - self._mean
            weights = self._whitening @ centered.astype(np.float32) + constant
            return np.asarray(weights / math.sqrt(weights @ weights))

        return weigh

    def _similarities(self, vector: Float64Array) -> Float64Array:
        dots = self._queries @ vector
        return np.asarray(dots + RBF_WEIGHT * np.exp(dots - (vector @ vector + self._squares) / 2))

    def _vectors(self, samples: Any) -> Float64Array:
        """Encode each sample on its own, shape (num_samples, dim). Missing numbers stay NaN."""
        if self._layout is None:
            rows = np.asarray(samples.vectors if isinstance(samples, Embedded) else samples, float)
            return np.asarray(rows / np.linalg.norm(rows, axis=1, keepdims=True).clip(_TINY))
        columns = []
        for cells, values in zip(self._layout.columns, self._layout.read(samples), strict=True):
            if isinstance(cells, NumericBins):
                columns.append(np.interp(values, cells.grid, np.linspace(-1, 1, len(cells.grid))))
            else:
                indicators = np.equal.outer(cells.encode(values), np.arange(cells.size - 1))
                columns.append(CATEGORY_SCALE * indicators)
        return np.column_stack(columns)


class WordWeights(QueryWeights):
    """One query for each of the most frequent words, and one that all texts share.

    A word weighs as much as in a bag-of-words student that is fitted to the queries, so that this
    student can represent the votes exactly.
    """

    def __init__(self, queries: Inputs, size: int) -> None:
        self._tfidf = TfIdf.fit(queries, NUM_HASHES)
        counts = Counter(word for text in queries for word in tokenize(text))
        words = hash_ngrams(word for word, _ in counts.most_common(size - 1))
        self._columns = np.flatnonzero(np.isin(self._tfidf.buckets, words))
        self.basis = np.eye(size, 1 + len(self._columns))

    def of(self, samples: Any) -> Callable[[int], Float64Array]:
        """Return a function from a text's index to its weights, shape (size,)."""
        matrix = self._tfidf.transform(samples).matrix[:, self._columns]

        def weigh(row: int) -> Float64Array:
            entries = slice(matrix.indptr[row], matrix.indptr[row + 1])
            weights = np.zeros(len(self.basis))
            weights[0] = BIAS
            weights[1 + matrix.indices[entries]] = matrix.data[entries]
            return weights / math.hypot(1, BIAS)

        return weigh
