"""Second moments as integers of bounded sensitivity, and the linear algebra that uses them."""

import math
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array

MAX_SEPARATION = 4.0  # per nat of the labels' maximum entropy; chosen on validation sets


@dataclass(frozen=True)
class GramCode:
    """The upper triangle of a Gram matrix of integer features, in fixed point.

    Proof of the sensitivity. The matrix of integers is exact, so a sample x adds exactly x xᵀ,
    whose upper triangle has a norm of at most ``max_norm``. Dividing by :attr:`divisor` and
    rounding changes each of the m differences by at most 1, which adds at most √m to the norm.

    Attributes:
        dim: Number of features.
        max_norm: Bound on the L2 norm of the upper triangle of x xᵀ.
        sensitivity: The L2 sensitivity that the encoded values may have. It must exceed √m.
        steps: What each feature is divided by beforehand, which multiplies its noise. They must
            divide the features exactly. By default, all are 1.
    """

    dim: int
    max_norm: float
    sensitivity: float
    steps: tuple[int, ...] = ()

    @property
    def size(self) -> int:
        """The number of encoded values."""
        return self.dim * (self.dim + 1) // 2

    @property
    def divisor(self) -> int:
        """The value of one encoded unit, for features with a step of 1."""
        if not self.dim:
            return 1
        return math.ceil(self.max_norm / (self.sensitivity - math.sqrt(self.size)))

    @property
    def resolution(self) -> Float64Array:
        """The value of one encoded unit in each entry of the Gram matrix, shape (dim, dim)."""
        steps = np.array(self.steps or [1] * self.dim, np.float64)
        return self.divisor * np.outer(steps, steps)

    def encode(self, features: Int64Array, weights: Float64Array) -> Float64Array:
        """Return a client's second moments as whole numbers, shape (size,).

        Args:
            features: Shape (num_samples, dim). Sums of their products must stay below 2⁵³.
            weights: Shape (num_samples,). The sensitivity holds if all are 1.
        """
        return self.encode_blocks([(features, weights)])

    def encode_blocks(self, blocks: Iterable[tuple[Int64Array, Float64Array]]) -> Float64Array:
        """Like :meth:`encode`, given its arguments for one block of samples after another."""
        gram = np.zeros((self.dim, self.dim))
        for features, weights in blocks:
            values = features.astype(np.float64)  # exact, and much faster than an integer product
            values /= self.steps or 1
            gram += (values.T * weights) @ values
        upper = gram[np.triu_indices(self.dim)]
        return np.asarray((upper + self.divisor // 2) // self.divisor)

    def decode(self, values: Float64Array) -> Float64Array:
        """Convert a sum of shape (size,) to the Gram matrix, shape (dim, dim)."""
        gram = np.zeros((self.dim, self.dim))
        gram[np.triu_indices(self.dim)] = values
        return (gram + np.triu(gram, 1).T) * self.resolution


def discriminant_temperature(separations: Float64Array, counts: Float64Array) -> float:
    """Return the temperature that keeps linear discriminant analysis from being overconfident.

    Real classes have heavier tails than Gaussians, so they overlap however distant their means are.

    Args:
        separations: Squared Mahalanobis distance of each class from the overall mean, shape
            (num_classes,).
        counts: Class sizes, shape (num_classes,).
    """
    mean = counts @ separations / max(counts.sum(), 1)
    return math.hypot(1, mean / (MAX_SEPARATION * math.log(max(len(counts), 2))))


def clipped_eigh(matrix: Float64Array) -> tuple[Float64Array, Float64Array]:
    """Decompose the nearest positive semidefinite matrix to a symmetric one, shape (dim, dim).

    Returns:
        Eigenvalues in descending order, shape (dim,), and eigenvectors as columns, shape
        (dim, dim), with signs that do not depend on the linear algebra library.
    """
    values, vectors = np.linalg.eigh(matrix)
    vectors *= np.where(np.sqrt(np.arange(1, len(values) + 1)) @ vectors < 0, -1, 1)
    return values[::-1].clip(0), vectors[:, ::-1]
