"""A majority vote on each class mean, which limits what one client can do to noisy class sums.

Norm clipping cannot stop a client that claims all of its samples for one class, with a wrong mean
of the usual length. Its sum is therefore compared with the size-weighted median of the clients'
means. Only the directions in which the pooled classes differ count: the classifier uses no others,
and in so few dimensions DP noise is too small for a forgery to hide in.
"""

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.generators.base import SENSITIVITY
from fedkd.generators.discriminant import normalize
from fedkd.generators.embeddings import EmbeddingKind

MIN_CLIENTS = 3  # for a median that one client cannot choose
NUM_STDDEVS = 4  # Noise is taken to be within this many standard deviations.
MIN_SPREAD = 3.0  # of a class along an axis, relative to the mean dimension of a unit vector
HETEROGENEITY_TOLERANCE = 2.0  # relative to the median client's largest deviation


def class_weights(kind: EmbeddingKind, sums: Float64Array, stddevs: Float64Array) -> Float64Array:
    """Return the factor by which to scale each client's size and sum of each class.

    It is 1 unless the client's mean is farther from the median than noise and sampling explain,
    and far more so than the other clients' means. Whoever has most of a class decides its mean.

    Args:
        kind: The kind that computed the sums.
        sums: Each client's array "sums", shape (num_clients, num_classes, 1 + dim).
        stddevs: The noise in each client's values, shape (num_clients,).

    Returns:
        Factors from 0 to 1, shape (num_clients, num_classes).

    Example:
        >>> kind, labels = EmbeddingKind(num_classes=2, dim=64), np.arange(2000) % 2
        >>> features = np.eye(64)[labels] + 2
        >>> sums = [kind.compute(features, y, None)["sums"] for y in (labels, labels, 1 - labels)]
        >>> class_weights(kind, 100.0 * np.array(sums), np.zeros(3)) < 1
        array([[False, False],
               [False, False],
               [ True,  True]])
    """
    if len(sums) < MIN_CLIENTS:
        return np.ones(sums.shape[:2])
    counts = (sums @ kind.size_weights).clip(1)
    count_noise = stddevs[:, None] * np.linalg.norm(kind.size_weights)
    vectors = sums[:, :, 1:] / SENSITIVITY  # A sample adds a vector of at most unit length.
    variances = np.square(stddevs / SENSITIVITY)
    totals = counts.sum(axis=0)
    centered = vectors.sum(axis=0) - np.outer(totals, vectors.sum(axis=(0, 1))) / totals.sum()
    axes = normalize(centered)
    lengths = np.linalg.norm(centered, axis=1)
    # Samples spread along these axes by about as much as the class means do.
    signal = max(lengths @ lengths - centered.size * variances.sum(), 0)
    sample_variance = max(signal / (totals @ totals), MIN_SPREAD**2 / kind.dim)
    deviations = np.empty(counts.shape)
    for label in range(kind.num_classes):
        sizes = counts[:, label, None]
        projected = vectors[:, label] @ axes.T
        # The class's own axis leans toward the client's noise, which is part of it.
        projected[:, label] -= kind.dim * variances / max(lengths[label], 1)
        median = _weighted_medians(projected / sizes, counts[:, label])
        expected = variances[:, None] + np.square(count_noise * median) + sizes * sample_variance
        deviations[:, label] = (np.abs(projected - sizes * median) / np.sqrt(expected)).max(axis=1)
    limit = max(NUM_STDDEVS, HETEROGENEITY_TOLERANCE * float(np.median(deviations.max(axis=1))))
    return np.asarray(limit / deviations.clip(min=limit))


def _weighted_medians(values: Float64Array, weights: Float64Array) -> Float64Array:
    """Return the median of each column of ``values``, shape (len(weights), num_columns)."""
    order = np.argsort(values, axis=0)
    cumulative = np.cumsum(weights[order], axis=0)
    middle = (cumulative < cumulative[-1] / 2).sum(axis=0)
    ordered = np.take_along_axis(values, order, axis=0)
    return np.asarray(ordered[middle, np.arange(values.shape[1])])
