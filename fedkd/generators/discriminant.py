"""Class sums of unit vectors, and the linear discriminant analysis that is fitted to them."""

import math
from dataclasses import dataclass
from typing import Self

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.fixed_point import scale_to_norm
from fedkd.generators.base import log_prior, signal_fraction
from fedkd.generators.moments import discriminant_temperature
from fedkd.generators.perturbation import SampleWeights

COUNT_FEATURE = 0.2  # A constant first feature, whose sum estimates the class sizes.
RIDGE = 0.1  # relative to the mean eigenvalue of the covariance


def normalize(values: Float64Array | Int64Array) -> Float64Array:
    """Scale vectors of shape (..., dim) to unit length. Zero stays zero."""
    return np.asarray(values / np.linalg.norm(values, axis=-1, keepdims=True).clip(1e-100))


def sum_directions(
    directions: Float64Array, weights: SampleWeights, sensitivity: float
) -> Float64Array:
    """Sum unit vectors by class as integers, after a constant first feature that counts them.

    Args:
        directions: Shape (num_samples, dim).
        weights: Their classes and weights.
        sensitivity: Bound on the L2 norm of each sample's integers.

    Returns:
        Sums of shape (num_classes, 1 + dim).
    """
    scaled = directions * math.sqrt(1 - COUNT_FEATURE**2)
    rows = scale_to_norm(np.insert(scaled, 0, COUNT_FEATURE, axis=1), sensitivity)
    return weights.sum_by_class(rows)


def count_unit(sensitivity: float) -> int:
    """Return one sample's contribution to the first column of :func:`sum_directions`."""
    return math.floor(sensitivity * COUNT_FEATURE)


@dataclass(frozen=True)
class ClassMeans:
    """Estimates of the class sizes and means of unit vectors.

    Attributes:
        counts: Class sizes, shape (num_classes,).
        sums: The noisy sums of the vectors, shape (num_classes, dim).
        stddev: Standard deviation of the noise in each value of ``sums``, or 0.
        means: Class means, shrunk toward the overall mean, shape (num_classes, dim).
        reliability: The part of the means' spread that is signal, from 0 to 1.
    """

    counts: Float64Array
    sums: Float64Array
    stddev: float
    means: Float64Array
    reliability: float

    @classmethod
    def estimate(cls, total: Float64Array, stddev: float, sensitivity: float) -> Self:
        """Decode a noisy result of :func:`sum_directions`, shape (num_classes, 1 + dim)."""
        counts = total[:, 0].clip(0) / count_unit(sensitivity)
        unit = sensitivity * math.sqrt(1 - COUNT_FEATURE**2)
        sums = total[:, 1:] / unit
        return cls(counts, sums, stddev / unit, *_shrink_means(sums, counts, stddev / unit))

    @property
    def size(self) -> float:
        """The number of samples, but at least 1."""
        return max(float(self.counts.sum()), 1.0)

    @property
    def center(self) -> Float64Array:
        """The overall mean, shape (dim,)."""
        return self.counts @ self.means / self.size

    @property
    def variance(self) -> float:
        """The mean variance of a dimension within a class."""
        # Unit vectors have a total variance of 1 minus their mean's squared norm.
        explained = self.counts @ np.square(self.means).sum(axis=1) / self.size
        return max(float(1 - explained), 0.01) / int(self.means.shape[1])

    @property
    def signal(self) -> float:
        """The fraction of the squared differences between the sums that is not noise."""
        return signal_fraction(self.sums, self.counts, self.stddev)

    def discriminant(self, directions: Float64Array) -> tuple[Float64Array, Float64Array]:
        """Return the weights and biases of linear discriminant analysis.

        Args:
            directions: The centered means times the inverse covariance, shape (num_classes, dim).

        Returns:
            Arrays of shapes (num_classes, dim) and (num_classes,).
        """
        separations = (directions * (self.means - self.center)).sum(axis=1)
        weight = directions / discriminant_temperature(separations, self.counts)
        offsets = (weight * (self.means + self.center)).sum(axis=1) / 2
        return weight, log_prior(self.counts) - offsets


def _shrink_means(
    sums: Float64Array, counts: Float64Array, stddev: float
) -> tuple[Float64Array, float]:
    """Return class means of shape (num_classes, dim), and the part of their spread that is signal.

    Each mean is shrunk toward the overall one by empirical Bayes. The noisier it is, the more its
    distance from there is a typical one, because dividing by a noisy count distorts its own.
    """
    size = max(counts.sum(), 1)
    center = sums.sum(axis=0) / size
    residuals = np.where(counts[:, None] > 0, sums - np.outer(counts, center), 0)
    shares = counts / size
    noise = stddev**2 * sums.shape[1] * (1 - 2 * shares + len(sums) * shares**2).clip(0)
    energies = np.square(residuals).sum(axis=1)
    sizes = counts.clip(1) ** 2
    # A large class pulls the overall mean toward its own, and thus away from the small ones.
    spreads = (1 - 2 * shares + shares @ shares).clip(1e-12)
    signal = max((energies - noise).sum(), 0.01 * energies.sum(), 1e-12)
    typical = spreads * signal / (sizes @ spreads)
    reliability = typical / (typical + noise / sizes)
    own = reliability**2 * energies / sizes
    lengths = np.sqrt(reliability * (own + (1 - reliability) * typical))
    means = center + lengths[:, None] * normalize(residuals)
    means /= np.linalg.norm(means, axis=1, keepdims=True).clip(1)
    return means, float(counts @ reliability / size)
