"""Express any sample as weights on the queries, so that a client can vote on them.

The map depends only on the queries and, for a table, on the server's weights of its columns. A
sample's weights must not depend on the other samples, even in their rounding, which a hostile
server could amplify; see :mod:`fedkd.votes.exact_sums`.
"""

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, softmax
from fedkd.cache.keys import digest
from fedkd.cache.memory import SizedCache
from fedkd.columns.cells import row_blocks
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.table import TableRows
from fedkd.generators.base import evenly_spaced
from fedkd.generators.hashed_texts import NUM_HASHES
from fedkd.models.bow.ngrams import hash_ngrams
from fedkd.models.bow.tfidf import TfIdf
from fedkd.models.determinism import single_thread
from fedkd.text import tokenize
from fedkd.votes.exact_sums import (
    BLOCK_SIZE,
    UNIT,
    WHITENING_RIDGE,
    clip_rows,
    decay,
    to_integers,
)
from fedkd.votes.row_vectors import RowVectors

# Chosen on six of the quality suite's twelve tables, and checked on the others.
RBF_WEIGHT = 2.0
# The kernel also subtracts this multiple of the distance. Unlike an RBF, that has no length scale,
# and so resolves the fine differences between strongly correlated columns.
DISTANCE_WEIGHT = 0.5
BIAS = 0.3  # the weight that all samples share, relative to the typical norm of the others
MIN_EIGENVALUE = 0.002  # relative to the ridge
# A column's weight is (its relative relevance + floor) ^ power. The floor keeps a column learnable
# that matters only together with another. At the power 0.5, such columns were lost.
RELEVANCE_FLOOR = 0.1
# The floor also has this over the signal-to-noise ratio. Otherwise, a column that noise has made
# look relevant would get more weight, and then fit more noise.
RELEVANCE_NOISE = 150.0
RELEVANCE_POWER = 0.35
MAX_RELEVANCE_QUERIES = 1000
MAX_FITTED_QUERIES = 4000  # Each client fits the map, so more are thinned out.
MAX_CACHED_VALUES = 2**21  # about four maps of a table, for seeds that overlap
# The ranges of the integers in `KernelWeights`, on which the exactness of its products rests.
_MAX_DIM = 2**17
_BITS = 12
_MAX_COORDINATE = 2**5
_MAX_SIMILARITY = 2**9
_WHITENING_BITS = 18
_MAX_COLUMN_WEIGHT = 2**8
_ENCODED_VALUES = 2**17  # at a time, since each column of a table costs several calls
_SMOOTHING = 1e-3  # added to a squared distance, whose root has no gradient at 0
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

    @abstractmethod
    def features(self, samples: Any) -> Iterator[Float64Array]:
        """Yield the clipped weights in the :attr:`basis`, shape (≤ ``BLOCK_SIZE``, rank).

        These are for the server and its public queries only, since their rounding is not exact.
        """

    @property
    def num_values(self) -> int:
        """Roughly how many numbers the map keeps in memory."""
        return self.basis.size


def query_weights(
    queries: Inputs,
    size: int,
    *,
    ridge: float = WHITENING_RIDGE,
    column_weights: Float64Array | None = None,
) -> QueryWeights:
    """Return the weights on ``size`` queries, for table rows, embeddings or texts.

    Many rounds, and all simulated clients, have the same map, so it is remembered. Its arguments
    are public, and whether it was remembered therefore says nothing about a record.

    Args:
        queries: The public or synthetic samples.
        size: How many of them, or of their words, get a weight.
        ridge: The ridge with which the kernel of rows or embeddings is whitened.
        column_weights: A factor for each column of a table, shape (num_columns,). They may come
            from a hostile server. By default, all are 1.

    Example:
        >>> from fedkd.data.types.text import Texts
        >>> (block,) = query_weights(Texts(["good film", "bad"]), 4).blocks(["Bad!"])
        >>> block.round(2).tolist()[0].count(0)
        2
    """
    return _remembered(queries, size, ridge, column_weights)


@single_thread()  # The remembered result must not depend on who asked first.
def _fit(queries: Inputs, size: int, ridge: float, columns: Float64Array | None) -> QueryWeights:
    if isinstance(queries, TableRows | Embedded):
        return KernelWeights(queries, size, ridge, columns)
    return WordWeights(queries, size)


_remembered = SizedCache(
    _fit, lambda weights: weights.num_values, MAX_CACHED_VALUES, lambda *values: digest(values)
)


class KernelWeights(QueryWeights):
    """Whitened Nyström features (Williams and Seeger, 2001) of a sum of three kernels.

    For the standardized vectors x and y, that is x · y + 2 exp(−‖x − y‖² / 2) − ‖x − y‖ / 2.

    The features are rotated back onto ``size`` of the queries, so that they do not depend on the
    signs and rotations that a machine chooses for the eigenvectors. Embeddings are passed as an
    array. :func:`query_weights` describes the arguments.

    Proof that samples are independent, continuing that of
    :func:`~fedkd.votes.exact_sums.sum_votes`. A sample's vector is computed cell by cell, or
    from the encoder's output for that sample. After any column weights, it is clipped and rounded
    to at most 2¹⁷ integers of at most 2¹⁷, so its products with itself and with a query total at
    most 2⁵¹. Its at most 2¹² centered similarities are integers of at most 2²², and the whitening's
    are at most 2¹⁸, so their products total at most 2⁵². All these sums are exact, and all else is
    elementwise or a row's maximum.
    """

    def __init__(
        self,
        queries: TableRows | Embedded,
        size: int,
        ridge: float,
        column_weights: Float64Array | None,
    ) -> None:
        fitted: Any = queries[evenly_spaced(len(queries), max(size, MAX_FITTED_QUERIES))]
        self._vectors: Callable[[Any], Float64Array] = _directions
        factors = np.ones(1)
        if isinstance(fitted, TableRows):
            rows = RowVectors(fitted)
            self._vectors = rows.encode
            self._columns = rows.columns
            if column_weights is not None:
                factors = to_integers(column_weights, _BITS, _MAX_COLUMN_WEIGHT)[rows.columns]
        vectors = self._vectors(fitted)
        if vectors.shape[1] > _MAX_DIM:
            raise OverflowError("The samples have too many features to be compared exactly.")
        self._center = np.nansum(vectors, axis=0) / np.isfinite(vectors).sum(axis=0).clip(1)
        self._variances = np.square(np.nan_to_num(vectors - self._center)).mean(axis=0)
        self._factors = factors / (math.sqrt(np.sum(factors**2 * self._variances)) + _TINY)
        self._queries = self._coordinates(vectors[evenly_spaced(len(vectors), size)])
        self._squares = np.square(self._queries).sum(axis=1)
        gram = self._similarities(self._queries)
        self._mean = np.rint(gram.mean(axis=0))
        self.basis, self._whitening, self._gain = _fit_whitening(gram, ridge)

    def blocks(self, samples: Any) -> Iterator[Float64Array]:
        """Yield the samples' weights, scaled so that clipping gives each a norm of 1."""
        for coordinates in self._coordinate_blocks(samples):
            weights = self._whiten(coordinates)
            weights /= np.abs(weights).max(axis=1, keepdims=True).clip(_TINY)
            yield weights

    def features(self, samples: Any) -> Iterator[Float64Array]:
        """Yield unit vectors. One product in float32 replaces two in float64."""
        for coordinates in self._coordinate_blocks(samples):
            centered = (self._similarities(coordinates) - self._mean).astype(np.float32)
            features = (centered @ self._projection).astype(np.float64)
            features[:, 0] += BIAS
            features /= np.linalg.norm(features, axis=1, keepdims=True).clip(_TINY)
            yield features

    @property
    def num_values(self) -> int:
        """Roughly how many numbers the map keeps in memory."""
        return self.basis.size + self._whitening.size + self._queries.size

    @cached_property
    @single_thread()
    def _projection(self) -> Float32Array:
        """The whitening followed by the basis, shape (size, rank)."""
        return (self._gain * self._whitening @ self.basis).astype(np.float32)

    def _coordinate_blocks(self, samples: Any) -> Iterator[Float64Array]:
        num_rows = max(BLOCK_SIZE, _ENCODED_VALUES // max(len(self._center), 1))
        for rows in row_blocks(len(samples), num_rows):
            coordinates = self._coordinates(self._vectors(samples[rows]))
            for block in row_blocks(len(coordinates), BLOCK_SIZE):
                yield coordinates[block]

    def column_weights(
        self, queries: TableRows, scores: Float64Array, signal_to_noise: float
    ) -> Float64Array:
        """Weight a table's columns by how much a model's predictions change along each.

        A column's relevance is the mean squared gradient of the logits, in the Fisher metric. This
        is the diagonal form of a recursive feature machine (Radhakrishnan et al., 2024). It reads
        only the model and the queries, and so costs no privacy.

        Args:
            queries: The rows at which the gradients are taken.
            scores: The model, shape (size, num_classes).
            signal_to_noise: How far its classes stand out from the noise. The lower it is, the
                more equal the weights stay.

        Returns:
            Positive weights for :func:`query_weights`, shape (num_columns,).
        """
        rows = queries[evenly_spaced(len(queries), MAX_RELEVANCE_QUERIES)]
        coordinates = self._coordinates(self._vectors(rows))
        weights = self._whiten(coordinates)
        norms = np.linalg.norm(weights, axis=1, keepdims=True).clip(_TINY)
        probs = softmax(weights @ scores / norms)
        points = coordinates / 2**_BITS
        centers = self._queries / 2**_BITS
        squares = np.square(points).sum(axis=1)[:, None] + self._squares / 4**_BITS
        squares = (squares - 2 * points @ centers.T).clip(0)
        # The kernel's gradient at x is y + slope · (y − x).
        slopes = RBF_WEIGHT * np.exp(-squares / 2) + DISTANCE_WEIGHT / np.sqrt(squares + _SMOOTHING)
        dual = self._whitening @ scores * (self._gain * 2**_BITS)
        mean = np.zeros(points.shape)
        mean_square = np.zeros(points.shape)
        for own, prob in zip(dual.T, probs.T, strict=True):  # one class at a time, to save memory
            gradient = ((1 + slopes) * own) @ centers - (slopes @ own)[:, None] * points
            gradient *= self._factors / norms
            mean += prob[:, None] * gradient
            mean_square += prob[:, None] * gradient**2
        by_feature = (mean_square - mean**2).mean(axis=0).clip(0) * self._variances
        totals, variances = (
            np.bincount(self._columns, values, minlength=len(queries.columns))
            for values in (by_feature, self._variances)
        )
        typical = totals.sum() / (variances.sum() + _TINY)
        relevance = totals / (variances * typical + _TINY)
        floor = RELEVANCE_FLOOR + RELEVANCE_NOISE / max(signal_to_noise, 1)
        return np.asarray((relevance + floor) ** RELEVANCE_POWER)

    def _whiten(self, coordinates: Float64Array) -> Float64Array:
        """Return weights whose squared norm is about 1 on average, shape (num_samples, size)."""
        weights = (self._similarities(coordinates) - self._mean) @ self._whitening
        weights *= self._gain
        weights += BIAS * self.basis[:, 0]
        return np.asarray(weights)

    def _coordinates(self, vectors: Float64Array) -> Float64Array:
        """Standardize vectors as integers, shape (num_samples, dim). A missing value becomes 0."""
        return to_integers((vectors - self._center) * self._factors, _BITS, _MAX_COORDINATE)

    def _similarities(self, coordinates: Float64Array) -> Float64Array:
        """Return the kernel as integers, shape (num_samples, size)."""
        # Scaling by a power of two does not round.
        kernel = (coordinates / 4**_BITS) @ self._queries.T
        squares = np.square(coordinates).sum(axis=1)[:, None] / 4**_BITS + self._squares / 4**_BITS
        squares -= kernel
        squares -= kernel
        radial = decay(squares, rate=0.5)
        radial *= RBF_WEIGHT
        kernel += radial
        squares += _SMOOTHING
        distances = np.sqrt(squares, out=squares)
        distances *= DISTANCE_WEIGHT
        kernel -= distances
        return to_integers(kernel, _BITS, _MAX_SIMILARITY)


def _directions(embeddings: Any) -> Float64Array:
    """Scale each embedding to unit length, shape (num_samples, dim), with an exact norm."""
    rows = np.asarray(embeddings.vectors if isinstance(embeddings, Embedded) else embeddings, float)
    with np.errstate(invalid="ignore"):
        scaled = rows / np.abs(rows).max(axis=1, keepdims=True).clip(_TINY)
    integers = to_integers(scaled, 17, 1)
    return np.asarray(integers / np.linalg.norm(integers, axis=1, keepdims=True).clip(1))


def _fit_whitening(gram: Float64Array, ridge: float) -> tuple[Float64Array, Float64Array, float]:
    """Whiten the queries' integer similarities, shape (size, size).

    Returns:
        The basis, shape (size, rank), the whitening as integers, shape (size, size), and the factor
        from its products with integer similarities to weights.
    """
    size = len(gram)
    kernel = gram / 2**_BITS
    mean = kernel.mean(axis=0)
    values, directions = np.linalg.eigh(kernel - mean - mean[:, None] + mean.mean())
    is_kept = values > MIN_EIGENVALUE * ridge * max(values.sum(), 1)
    values = values[is_kept]
    directions = directions[:, is_kept]
    damped = values + ridge * values.sum()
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
