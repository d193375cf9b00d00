"""Express any sample as weights on the queries, so that a client can vote on them.

The map depends on the queries alone. A sample's weights must not depend on the other samples, even
in their rounding, which a hostile server could amplify; see :mod:`fedkd.generators.exact_votes`.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.table import TableRows
from fedkd.generators.exact_votes import BLOCK_SIZE, UNIT, clip_rows, decay, to_integers
from fedkd.generators.hashed_texts import NUM_HASHES
from fedkd.generators.row_vectors import RowVectors
from fedkd.models.bow.ngrams import hash_ngrams
from fedkd.models.bow.tfidf import TfIdf
from fedkd.models.determinism import single_thread
from fedkd.text import tokenize

# Chosen on six of the quality suite's twelve tables, and checked on the others.
RBF_WEIGHT = 2.0
BIAS = 0.3  # the weight that all samples share, relative to the typical norm of the others
WHITENING_RIDGE = 0.05  # relative to the total variance
MIN_EIGENVALUE = 1e-4  # likewise
MAX_FITTED_QUERIES = 4000  # Each client fits the map in each round, so more are thinned out.
# The ranges of the integers in `KernelWeights`, on which the exactness of its products rests.
_MAX_DIM = 2**17
_BITS = 12
_MAX_COORDINATE = 2**5
_MAX_SIMILARITY = 2**9
_WHITENING_BITS = 18
_TINY = 1e-12


class QueryWeights(ABC):
    """A map from samples to vectors of L2 norm at most 1.

    Attributes:
        basis: Orthonormal columns that span all such vectors, shape (size, rank).
    """

    basis: Float64Array

    @abstractmethod
    def blocks(self, samples: Any) -> Iterator[Float64Array]:
        """Yield the weights of consecutive samples before clipping, (≤ ``BLOCK_SIZE``, size).

        Each row is bitwise independent of the other samples, and of its own position.
        """

    def features(self, samples: Any) -> Iterator[Float64Array]:
        """Yield the clipped weights in the :attr:`basis`, shape (≤ ``BLOCK_SIZE``, rank)."""
        return (clip_rows(block, 1) @ self.basis / UNIT for block in self.blocks(samples))


def query_weights(queries: Inputs, size: int) -> QueryWeights:
    """Return the weights on ``size`` queries, for table rows, embeddings or texts.

    Example:
        >>> from fedkd.data.types.text import Texts
        >>> (block,) = query_weights(Texts(["good film", "bad"]), 4).blocks(["Bad!"])
        >>> block.round(2).tolist()[0].count(0)
        2
    """
    if isinstance(queries, TableRows | Embedded):
        return KernelWeights(queries, size)
    return WordWeights(queries, size)


def evenly_spaced(total: int, limit: int) -> Int64Array:
    """Return at most ``limit`` of ``total`` indices. A public file may be sorted, as by class."""
    count = min(total, limit)
    return np.arange(count) * total // count


class KernelWeights(QueryWeights):
    """Whitened Nyström features (Williams and Seeger, 2001) of a linear plus an RBF kernel.

    They are rotated back onto ``size`` of the queries, so that they do not depend on the signs and
    rotations that a machine chooses for the eigenvectors. Embeddings are passed as an array.

    Proof that samples are independent, continuing that of
    :func:`~fedkd.generators.exact_votes.sum_votes`. A sample's vector is computed cell by cell, or
    from the encoder's output for that sample. It is rounded to at most 2¹⁷ integers of at most 2¹⁷,
    so its products with itself and with a query total at most 2⁵¹. Its at most 2¹² centered
    similarities are integers of at most 2²², and the whitening's are at most 2¹⁸, so their products
    total at most 2⁵². All these sums are exact, and all else is elementwise or a row's maximum.
    """

    def __init__(self, queries: TableRows | Embedded, size: int) -> None:
        fitted: Any = queries[evenly_spaced(len(queries), max(size, MAX_FITTED_QUERIES))]
        self._vectors: Callable[[Any], Float64Array] = _directions
        if isinstance(fitted, TableRows):
            self._vectors = RowVectors(fitted).encode
        vectors = self._vectors(fitted)
        if vectors.shape[1] > _MAX_DIM:
            raise OverflowError("The samples have too many features to be compared exactly.")
        self._center = np.nansum(vectors, axis=0) / np.isfinite(vectors).sum(axis=0).clip(1)
        centered = np.nan_to_num(vectors - self._center)
        self._scale = math.sqrt(np.square(centered).sum(axis=1).mean()) + _TINY
        self._queries = self._coordinates(vectors[evenly_spaced(len(vectors), size)])
        self._squares = np.square(self._queries).sum(axis=1)
        gram = self._similarities(self._queries)
        self._mean = np.rint(gram.mean(axis=0))
        self.basis, self._whitening, self._gain = _fit_whitening(gram.tobytes(), size)

    def blocks(self, samples: Any) -> Iterator[Float64Array]:
        """Yield the samples' weights, scaled so that clipping gives each a norm of 1."""
        constant = BIAS * self.basis[:, 0]
        for start in range(0, len(samples), BLOCK_SIZE):
            vectors = self._vectors(samples[start : start + BLOCK_SIZE])
            similarities = self._similarities(self._coordinates(vectors))
            weights = (similarities - self._mean) @ self._whitening * self._gain + constant
            yield weights / np.abs(weights).max(axis=1, keepdims=True).clip(_TINY)

    def _coordinates(self, vectors: Float64Array) -> Float64Array:
        """Standardize vectors as integers, shape (num_samples, dim). A missing value becomes 0."""
        return to_integers((vectors - self._center) / self._scale, _BITS, _MAX_COORDINATE)

    def _similarities(self, coordinates: Float64Array) -> Float64Array:
        """Return the kernel as integers, shape (num_samples, size)."""
        dots = coordinates @ self._queries.T
        halves = (np.square(coordinates).sum(axis=1)[:, None] + self._squares) / 2
        kernel = dots / 4**_BITS + RBF_WEIGHT * decay((halves - dots) / 4**_BITS)
        return to_integers(kernel, _BITS, _MAX_SIMILARITY)


def _directions(embeddings: Any) -> Float64Array:
    """Scale each embedding to unit length, shape (num_samples, dim), with an exact norm."""
    rows = np.asarray(embeddings.vectors if isinstance(embeddings, Embedded) else embeddings, float)
    with np.errstate(invalid="ignore"):
        scaled = rows / np.abs(rows).max(axis=1, keepdims=True).clip(_TINY)
    integers = to_integers(scaled, 17, 1)
    return np.asarray(integers / np.linalg.norm(integers, axis=1, keepdims=True).clip(1))


@lru_cache(maxsize=1)  # All rounds, and all simulated clients, have the same queries.
@single_thread()  # The cached result must not depend on who asked first.
def _fit_whitening(gram: bytes, size: int) -> tuple[Float64Array, Float64Array, float]:
    """Whiten the queries' integer similarities, shape (size, size).

    Returns:
        The basis, shape (size, rank), the whitening as integers, shape (size, size), and the factor
        from its products with integer similarities to weights.
    """
    kernel = np.frombuffer(gram).reshape(size, size) / 2**_BITS
    mean = kernel.mean(axis=0)
    values, directions = np.linalg.eigh(kernel - mean - mean[:, None] + mean.mean())
    is_kept = values > MIN_EIGENVALUE * max(values.sum(), 1)
    values = values[is_kept]
    directions = directions[:, is_kept]
    damped = values + WHITENING_RIDGE * values.sum()
    gains = (values * damped * (values / damped).sum() / size) ** -0.5
    whitening = (directions * gains) @ directions.T
    largest = float(np.abs(whitening).max()) + _TINY
    return (
        np.insert(directions, 0, size**-0.5, axis=1),
        to_integers(whitening / largest, _WHITENING_BITS, 1),
        largest / 2 ** (_WHITENING_BITS + _BITS),
    )


class WordWeights(QueryWeights):
    """One query for each of the most frequent words, and one that all texts share.

    A word weighs as much as in a bag-of-words student that is fitted to the queries, so that this
    student can represent the votes exactly.
    """

    def __init__(self, queries: Inputs, size: int) -> None:
        self._tfidf = TfIdf.fit(queries, NUM_HASHES)
        counts = Counter(word for text in queries for word in tokenize(text))
        words = hash_ngrams((word for word, _ in counts.most_common(size - 1)), NUM_HASHES)
        self._columns = np.flatnonzero(np.isin(self._tfidf.buckets, words))
        self.basis = np.eye(size, 1 + len(self._columns))

    def blocks(self, samples: Any) -> Iterator[Float64Array]:
        """Yield the texts' weights. TF-IDF sums each text's terms alone, in a fixed order."""
        matrix = self._tfidf.transform(samples).matrix[:, self._columns]
        for start in range(0, matrix.shape[0], BLOCK_SIZE):
            words = matrix[start : start + BLOCK_SIZE].toarray()
            weights = np.zeros((len(words), len(self.basis)))
            weights[:, 0] = BIAS
            weights[:, 1 : 1 + len(self._columns)] = words
            yield weights / math.hypot(1, BIAS)

    def features(self, samples: Any) -> Iterator[Float64Array]:
        """Yield the leading weights, which is faster than a product with the basis."""
        rank = self.basis.shape[1]
        return (clip_rows(block[:, :rank], 1) / UNIT for block in self.blocks(samples))
