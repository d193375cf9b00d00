"""Null-space projection and per-class PCA (Loo et al., arXiv 2409.20449, sections 3.1 and 3.2)."""

from dataclasses import dataclass

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd.errors import ModelError
from fedkd.losses.subclass.class_moments import Moments

MAX_EXACT_PCA_DIM = 2048
RANK_TOLERANCE = 1e-10


def head_directions(weights: FloatArray) -> Float64Array:
    """Return an orthonormal basis, shape (rank, dim), of the span of a linear head's weights.

    The (num_classes, dim) weights are centered first because softmax is shift-invariant, so the
    rank is at most num_classes − 1. A single-logit head w is treated as the two rows (0, w).

    Raises:
        ModelError: If the weights are not a finite matrix.
    """
    head = np.asarray(weights, np.float64)
    if head.ndim != 2 or not np.isfinite(head).all():
        message = "The teacher's head weights (shape $value) must be a finite matrix."
        raise ModelError(message, value=head.shape, code="invalid_head", hint="Retrain it.")
    if not len(head):
        return head
    if len(head) == 1:
        head = np.concatenate([np.zeros_like(head), head])
    centered = head - head.mean(axis=0)
    _, spectrum, axes = np.linalg.svd(centered, full_matrices=False)
    return np.asarray(axes[spectrum > RANK_TOLERANCE * max(spectrum[0], np.finfo(float).tiny)])


def project_out(embeddings: FloatArray, directions: Float64Array) -> Float64Array:
    """Project embeddings H onto the complement of the orthonormal rows B, as H − (H Bᵀ) B.

    Args:
        embeddings: Teacher embeddings, shape (num_samples, dim).
        directions: The orthonormal rows B, shape (num_directions, dim).
    """
    values = np.asarray(embeddings, np.float64)
    return np.asarray(values - (values @ directions.T) @ directions)


@dataclass(frozen=True)
class Basis:
    """Projects embeddings h to one class's LELP pseudo-subclass scores Uᵀ(h − mean) / radius.

    Attributes:
        mean: Mean embedding of the class, shape (dim,).
        directions: Orthonormal columns U, shape (dim, num_subclasses).
        radius: Root mean square of Uᵀ(h − mean), which makes the scores scale-independent.
    """

    mean: Float64Array
    directions: Float64Array
    radius: float

    def scores(self, embeddings: FloatArray) -> Float64Array:
        """Project embeddings to LELP pseudo-subclass logits, (num_samples, num_subclasses).

        Args:
            embeddings: Teacher embeddings, shape (num_samples, dim).
        """
        centered = np.asarray(embeddings, np.float64) - self.mean
        return np.asarray(centered @ self.directions / self.radius)


def pca_basis(moments: Moments, num_components: int) -> Basis:
    """Return the leading principal axes, at most as many as the rank of the covariance.

    Axes are sorted by decreasing variance, and the largest entry of each is made positive for
    reproducibility. If eigenvalues are tied, only the span of their axes is determined.
    """
    dim = len(moments.mean)
    num_components = min(num_components, dim)
    values, vectors = scipy.linalg.eigh(
        moments.covariance, subset_by_index=(dim - num_components, dim - 1)
    )
    return _from_eigenpairs(moments.mean, values[::-1], vectors[:, ::-1])


def randomized_pca_basis(
    embeddings: FloatArray, weights: FloatArray, num_components: int, seed: int
) -> Basis:
    """Run sample-weighted PCA by randomized SVD, without forming the covariance matrix.

    Args:
        embeddings: Teacher embeddings, shape (num_samples, dim).
        weights: Non-negative sample weights, shape (num_samples,).
        num_components: Number of principal axes.
        seed: Seed of the randomized SVD.
    """
    from sklearn.utils.extmath import randomized_svd  # noqa: PLC0415  # slow to import

    normalized = np.asarray(weights, np.float64) / (float(weights.sum()) or 1.0)
    mean = normalized @ embeddings
    centered = (embeddings - mean) * np.sqrt(normalized)[:, None]
    _, singular_values, axes = randomized_svd(centered, num_components, random_state=seed % 2**32)
    return _from_eigenpairs(mean, singular_values**2, axes.T)


def rotate(basis: Basis, generator: np.random.Generator) -> Basis:
    """Randomly rotate LELP's PCA axes, which makes their variances equal in expectation."""
    matrix, upper = np.linalg.qr(generator.normal(size=(basis.directions.shape[1],) * 2))
    # The signs make it uniform over all rotations (Mezzadri 2007).
    return Basis(basis.mean, basis.directions @ (matrix * np.sign(np.diag(upper))), basis.radius)


def _from_eigenpairs(mean: Float64Array, values: Float64Array, vectors: Float64Array) -> Basis:
    """Build a PCA basis from eigenpairs in descending order, dropping zero-variance axes."""
    rank = max(1, int((values > RANK_TOLERANCE * max(values[0], 0.0)).sum()))
    values, vectors = np.maximum(values[:rank], 0.0), vectors[:, :rank]
    largest = np.abs(vectors).argmax(axis=0)
    signs = np.sign(vectors[largest, np.arange(rank)])
    return Basis(mean, vectors * np.where(signs == 0, 1.0, signs), _radius(values))


def _radius(variances: Float64Array) -> float:
    # Identical samples have zero variance and zero scores, so any nonzero radius works.
    return float(np.sqrt(variances.mean())) or 1.0
