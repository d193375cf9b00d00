"""Class prototypes: a linear classifier from (noisy) sums of features and public samples.

Only :func:`class_sums` sees private data. The constants of the other steps were chosen on
validation sets; ``docs/evidence/privacy.md`` has the ablation.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd._utils.fixed_point import FIXED_POINT_NORM, scale_to_norm

SENSITIVITY = FIXED_POINT_NORM  # L2 norm of one contribution, in fixed point
COUNT_FEATURE = 0.2  # A constant first feature, whose sum estimates the class sizes.
MIN_DIM = 32
MAX_DIM = 4096
DIM_PER_SNR = 8
MIN_STDDEV = 0.01 * SENSITIVITY  # The head is fitted in units of the noise, so it cannot be 0.
WHITENING = 0.25
MIN_RELATIVE_NORM = 1e-3
MAX_SHRINKAGE = 0.9
SHRINKAGE_POWER = 4
SINKHORN_STEPS = 15


class Projection(NamedTuple):
    """The map ``(x - mean) @ matrix``, with shapes (num_features,) and (num_features, dim)."""

    mean: Float64Array
    matrix: Float64Array


def signal_to_noise(
    num_samples: float, num_classes: int, noise: float, num_clients: int | None = None
) -> float:
    """Return the mean class size divided by ``noise``, the noise multiplier of the total.

    With ``num_clients``, the ratio is for client-level DP, which scales each client to norm 1.

    Args:
        num_samples: Total number of private samples.
        num_classes: Number of classes.
        noise: Noise multiplier of the total. Without noise, the ratio is infinite.
        num_clients: Number of clients under client-level DP, or else None.
    """
    if not noise:
        return math.inf
    size = num_samples / num_clients if num_clients else 0
    norm = math.sqrt(size + 0.3 * size**2 / num_classes)  # 0.3: typical cosine within a class
    return num_samples / (num_classes * noise * (norm or 1))


def projection_dim(snr: float) -> int:
    """Return the number of dimensions worth releasing at a :func:`signal_to_noise` ratio."""
    return max(MIN_DIM, int(min(DIM_PER_SNR * snr, MAX_DIM)))


def fit_projection(public: FloatArray, dim: int) -> Projection:
    """Fit partly whitened principal components to public features.

    Args:
        public: Features of the transfer set, shape (num_samples, num_features).
        dim: Maximum number of components.
    """
    mean = public.mean(axis=0, dtype=np.float64)
    centered = public - mean
    variances, axes = np.linalg.eigh(centered.T @ centered / len(public))
    axes *= np.sign(axes[np.abs(axes).argmax(axis=0), range(len(axes))])  # the same on any machine
    matrix = axes * (variances + variances.mean() + 1e-12) ** -WHITENING
    return Projection(mean, matrix[:, ::-1][:, :dim].copy())


def class_sums(
    features: FloatArray, labels: Int64Array, num_classes: int, projection: Projection
) -> Int64Array:
    """Sum normalized features by class. The result has no noise yet.

    Args:
        features: Features of the private samples, shape (num_samples, num_features).
        labels: Their class indices, shape (num_samples,).
        num_classes: Number of classes.
        projection: The map to ``dim`` dimensions that precedes the normalization.

    Returns:
        Integers of shape (num_classes, 1 + dim). For any features and projection, adding or
        removing a sample changes them by at most :data:`SENSITIVITY` in L2 norm.
    """
    with np.errstate(all="ignore"):
        # One product per sample: in a batched one, rounding depends on the other samples, and a
        # hostile projection could amplify that.
        projected = ((features - projection.mean)[:, None] @ projection.matrix)[:, 0]
        # An encoder's rounding errors also depend on the batch, so they must not be scaled up.
        gain = np.linalg.norm(projection.matrix, axis=0).max()
        floor = MIN_RELATIVE_NORM * gain * np.linalg.norm(features, axis=1, keepdims=True)
        norms = np.maximum(np.linalg.norm(projected, axis=1, keepdims=True), floor).clip(1e-100)
        directions = np.nan_to_num(projected / norms)
    return sum_directions(directions, labels, num_classes, SENSITIVITY)


def sum_directions(
    directions: Float64Array, labels: Int64Array, num_classes: int, sensitivity: float
) -> Int64Array:
    """Sum unit vectors by class, after a constant first feature that counts them.

    Args:
        directions: Shape (num_samples, dim).
        labels: Their class indices, shape (num_samples,).
        num_classes: Number of classes.
        sensitivity: Bound on the L2 norm of each sample's integer contribution.

    Returns:
        Integers of shape (num_classes, 1 + dim).
    """
    scaled = directions * math.sqrt(1 - COUNT_FEATURE**2)
    rows = scale_to_norm(np.insert(scaled, 0, COUNT_FEATURE, axis=1), sensitivity)
    sums = np.zeros((num_classes, rows.shape[1]), np.int64)
    np.add.at(sums, labels, rows)
    return sums


def fit_head(
    total: Float64Array | Int64Array, stddev: float, public: FloatArray, projection: Projection
) -> tuple[Float64Array, Float64Array]:
    """Turn noisy class sums into a linear classifier on the original features.

    Args:
        total: The clients' :func:`class_sums` plus noise, shape (num_classes, 1 + dim).
        stddev: Standard deviation of the noise in each value of ``total``, or 0.
        public: Features of unlabeled public samples, shape (num_samples, num_features).
        projection: The projection that the clients used.

    Returns:
        Weights of shape (num_classes, num_features) and biases of shape (num_classes,).

    Example:
        >>> rng, labels = np.random.default_rng(0), np.arange(400) % 2
        >>> private, public = rng.normal(size=(2, 400, 8)) + 4 * labels[:, None]
        >>> projection, stddev = fit_projection(public, 4), 3.73 * SENSITIVITY  # epsilon 1
        >>> total = rng.normal(class_sums(private, labels, 2, projection), stddev)
        >>> weight, bias = fit_head(total, stddev, public, projection)
        >>> (public[:4] @ weight.T + bias).argmax(axis=1)
        array([0, 1, 0, 1])
    """
    stddev = max(stddev, MIN_STDDEV)
    # After this scaling, the noise has variance 1.
    sums = total[:, 1:] / stddev
    counts = shrink_counts(total[:, 0] / stddev) / COUNT_FEATURE
    prior = counts / counts.sum()
    projected = (public - projection.mean) @ projection.matrix
    directions = normalize(projected)
    prototypes = normalize(_denoise(sums, directions, prior))
    scale, bias = _calibrate(sums, counts, prototypes, directions)
    # Dividing by the mean norm instead of each sample's own keeps the classifier linear.
    scale /= np.linalg.norm(projected, axis=1).mean() or 1
    weight = scale * prototypes @ projection.matrix.T
    return weight, bias - weight @ projection.mean


def estimate_prior(total: Float64Array | Int64Array, stddev: float) -> tuple[Float64Array, float]:
    """Estimate the class frequencies from the first two arguments of :func:`fit_head`.

    Returns:
        The frequencies, shape (num_classes,), and the variance of the noise in each.
    """
    counts = shrink_counts(total[:, 0] / max(stddev, MIN_STDDEV))  # in units of the noise
    return np.asarray(counts / counts.sum(), np.float64), float(counts.sum() ** -2)


def shrink_counts(counts: Float64Array) -> Float64Array:
    """Shrink class sizes with noise of variance 1 toward their mean, shape (num_classes,)."""
    counts = counts.mean() + (counts - counts.mean()) * (1 - 1 / max(counts.var(), 1))
    return counts.clip(0.05 * max(counts.mean(), 1))


def _denoise(sums: Float64Array, public: Float64Array, prior: Float64Array) -> Float64Array:
    """Shrink each sum toward the centroid of the public samples that it pseudo-labels.

    The weight follows Stein's unbiased risk estimate, with a Monte Carlo divergence (Ramani et al.,
    2008). It vanishes if noise cannot explain the residual, as with off-domain public data.
    """

    def centroids(noisy: Float64Array) -> Float64Array:
        probs = scipy.special.softmax(30 * public @ normalize(noisy).T, axis=1)
        for _ in range(SINKHORN_STEPS):
            probs *= prior / probs.sum(axis=0)
            probs /= probs.sum(axis=1, keepdims=True)
        means = normalize(probs.T @ public)
        return np.asarray(means * (means * noisy).sum(axis=1, keepdims=True).clip(0))

    target = centroids(sums)
    probe = np.random.default_rng(0).normal(0, 0.05, sums.shape)
    divergence = np.vdot(centroids(sums + probe) - target, probe) / np.mean(probe**2)
    weight = np.clip((sums.size - divergence) / (np.square(sums - target).sum() or 1), 0, 1)
    # Accuracy suffers more from bias than the squared error does, hence the power.
    return sums + MAX_SHRINKAGE * float(weight) ** SHRINKAGE_POWER * (target - sums)


def _calibrate(
    sums: Float64Array, counts: Float64Array, prototypes: Float64Array, public: Float64Array
) -> tuple[float, Float64Array]:
    """Estimate the inverse temperature and biases as in linear discriminant analysis.

    ``reliability`` is the fraction of a sum's squared norm that is not noise.
    """
    dim = sums.shape[1]
    prior = counts / counts.sum()
    signal = (np.square(sums).sum(axis=1) - dim).clip(0.05 * dim)
    reliability = signal / (signal + dim)
    lengths = np.sqrt(signal) / counts
    means = prototypes * (lengths * np.sqrt(reliability))[:, None]
    axes = (prototypes - prototypes.mean(axis=0)).T
    within = (public @ axes).var(axis=0) - prior @ np.square((means - prior @ means) @ axes)
    discriminant = lengths.mean() / max(within.mean(), 1e-9)
    scale = float(min(25, 39 * reliability.mean(), 0.8 * discriminant))
    offsets = reliability.mean() ** 2 * np.linalg.norm(means, axis=1) / 2
    return scale, np.log(prior) - scale * offsets


def normalize(values: Float64Array | Int64Array) -> Float64Array:
    """Scale vectors of shape (..., dim) to unit length. Zero stays zero."""
    return np.asarray(values / np.linalg.norm(values, axis=-1, keepdims=True).clip(1e-100))
