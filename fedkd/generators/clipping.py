"""Norm clipping of unmasked statistics, which limits what one dishonest client can do.

Clipping every client to the median norm (Sun et al., 2019) would discard most of a large client,
and of one whose samples are all in one class. The limit here is per class and grows with the
class size, so it does not depend on the partition: the sum of n vectors of norm s, whose mean has
norm m, has a squared norm of about n s² + n² m², and m is about the same on all honest clients.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.generators.base import SENSITIVITY, GeneratorKind

MIN_CLIENTS = 3  # for a median that one client cannot choose
NORM_TOLERANCE = 1.25  # relative to the median client's mean
SIZE_TOLERANCE = 1.1  # Declared sizes may be rounded.
NUM_STDDEVS = 4  # Noise is taken to be within this many standard deviations.


def clipping_weights(
    kind: GeneratorKind,
    statistics: Sequence[Mapping[str, AnyArray]],
    sizes: Sequence[int] | None = None,
    stddevs: Sequence[float] | None = None,
) -> Float64Array:
    """Return the factor by which to scale each client's statistics before summing them.

    It is 1 unless a client has negative counts, more samples than it declared, or a class mean
    that is longer than the median client's. A dishonest client can then do about as much as it
    could with wrong samples.

    Args:
        kind: The kind that computed the statistics.
        statistics: Each client's untrusted but finite arrays, with the shapes of ``kind.shapes``.
        sizes: The number of samples that each client declared. By default, its statistics say.
        stddevs: The noise that each client reports in each value. By default, there is none.
            Clients with more than the median are scaled down, so that they cannot drown the rest.

    Returns:
        Factors from 0 to 1, shape (num_clients,).

    Example:
        >>> from fedkd.generators import EmbeddingKind
        >>> kind, labels = EmbeddingKind(num_classes=1, dim=4), np.zeros(50, int)
        >>> honest = kind.compute(np.ones((50, 4)), labels)
        >>> clipping_weights(kind, [honest, honest, {n: -a for n, a in honest.items()}])
        array([1., 1., 0.])
    """
    reported = np.zeros(len(statistics)) if stddevs is None else np.array(stddevs, np.float64)
    noise = reported.clip(max=np.median(reported) or SENSITIVITY)
    size_weights = kind.size_weights
    margins = NUM_STDDEVS * noise * np.linalg.norm(size_weights)
    counts = np.array([arrays[kind.class_array] @ size_weights for arrays in statistics])
    totals = counts.sum(axis=1).clip(0)
    declared = totals if sizes is None else np.array(sizes, np.float64)
    max_totals = SIZE_TOLERANCE * declared + margins * kind.num_classes**0.5
    limits = [
        _shrink(reported, noise),
        _shrink(totals, max_totals),
        _shrink(-counts.min(axis=1), margins),
    ]
    if kind.has_only_counts:
        lowest = np.array([arrays[kind.class_array].min() for arrays in statistics])
        limits.append(_shrink(-lowest, (NUM_STDDEVS + 1) * noise))  # There are many cells.
    if len(statistics) < MIN_CLIENTS:
        return np.asarray(np.min(limits, axis=0))
    votes = declared.clip(1, max(declared.mean(), 1))  # No large client decides the median.
    for name in kind.shapes:
        is_by_class = name == kind.class_array
        row_sizes = counts.clip(0) if is_by_class else np.minimum(totals, declared)[:, None]
        rows = [np.atleast_2d(arrays[name]).astype(np.float64) for arrays in statistics]
        if is_by_class and np.count_nonzero(size_weights) == 1:
            rows = [values[:, size_weights == 0] for values in rows]  # Sizes are limited above.
        max_sizes = row_sizes + margins[:, None] / 2
        limits.append(_limit_norms(rows, row_sizes, max_sizes, noise, votes))
    return np.asarray(np.min(limits, axis=0))


def _limit_norms(
    rows: Sequence[Float64Array],
    sizes: Float64Array,
    max_sizes: Float64Array,
    noise: Float64Array,
    votes: Float64Array,
) -> Float64Array:
    """Return the factors that keep all rows of each client within the limit, shape (num_clients,).

    Args:
        rows: Each client's sums, shape (num_rows, width).
        sizes: The number of samples in each sum, shape (num_clients, num_rows).
        max_sizes: The same with a margin for their noise.
        noise: Standard deviation of each client's values, shape (num_clients,).
        votes: Each client's weight in the median, shape (num_clients,).
    """
    energies = np.array([np.square(values).sum(axis=1) for values in rows])
    noise_energy = noise[:, None] ** 2 * rows[0].shape[1]
    squared_means = (energies - noise_energy).sum(axis=1) / np.square(sizes).sum(axis=1).clip(1)
    has_samples = sizes.sum(axis=1) >= 1  # Suppression can leave a client with none.
    typical = _weighted_median(squared_means.clip(0), votes * has_samples)
    signal = max_sizes * SENSITIVITY**2 + typical * np.square(NORM_TOLERANCE * max_sizes)
    limits = np.sqrt(noise_energy + signal) + NUM_STDDEVS * noise[:, None]
    return np.asarray(_shrink(np.sqrt(energies), limits).min(axis=1))


def _weighted_median(values: Float64Array, weights: Float64Array) -> float:
    order = np.argsort(values)
    cumulative = np.cumsum(weights[order])
    return float(values[order][np.searchsorted(cumulative, cumulative[-1] / 2)])


def _shrink(values: Float64Array, limits: Float64Array) -> Float64Array:
    """Return the factors that bring values down to their limits, which are not negative."""
    return np.where(values > limits, limits / values.clip(1e-100), 1.0)
