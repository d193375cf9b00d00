"""Directions along which the rows of a label differ, once what the teacher's head reads is out.

Loo et al. 2024 (arXiv 2409.20449): the null projection of section 3.1, then the principal axes of
section 3.2 and their rotation.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import numpy as np
from scipy import linalg
from sklearn.utils.extmath import randomized_svd

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd.errors import ModelError, expected
from fedkd.subclass.statistics import Moments

Rotation = Literal["random", "none"]
MAX_EXACT_PCA_DIM = 2048
RANK_TOLERANCE = 1e-10


def head_directions(weights: FloatArray) -> Float64Array:
    """Return orthonormal rows (r, D) that span what the head W (labels, D) can tell apart.

    The rows of W are centred first: softmax ignores a shift common to all labels, so r is at most
    labels - 1. A head of one logit (1, D) is read as the two rows (0, w). Raises
    :class:`ModelError` for weights that are not finite.
    """
    head = np.asarray(weights, np.float64)
    if head.ndim != 2 or not np.isfinite(head).all():
        raise ModelError(
            expected("head weights", head.shape, "be finite (labels, D)", "retraining")
        )
    if len(head) == 1:
        head = np.concatenate([np.zeros_like(head), head])
    centred = head - head.mean(axis=0)
    _, sizes, rows = np.linalg.svd(centred, full_matrices=False)
    return np.asarray(rows[sizes > RANK_TOLERANCE * max(sizes[0], np.finfo(float).tiny)])


def project_out(embeddings: FloatArray, directions: Float64Array) -> Float64Array:
    """Return H − (H Bᵀ) B (n, D) float64 for orthonormal rows B (r, D): the null projection.

    P = I − W⁺W of Loo et al. (arXiv 2409.20449, section 3.1) without ever making P.
    """
    values = np.asarray(embeddings, np.float64)
    return np.asarray(values - (values @ directions.T) @ directions)


@dataclass(frozen=True)
class Basis:
    """Gives the scores z = Uᵀ(h − mean) / radius of a label's rows.

    Attributes:
        mean: the label's mean embedding, (D,).
        directions: U, orthonormal columns, (D, S).
        radius: root mean square of Uᵀ(h − mean) over rows and directions. So the scores have a mean
            square of 1, and one temperature suits teachers of every scale.
    """

    mean: Float64Array
    directions: Float64Array
    radius: float

    @property
    def num_subclasses(self) -> int:
        """Number of directions S."""
        return int(self.directions.shape[1])

    def scores(self, embeddings: FloatArray) -> Float64Array:
        """Return z (n, S) float64 of embeddings (n, D)."""
        return np.asarray(
            (np.asarray(embeddings, np.float64) - self.mean) @ self.directions / self.radius
        )


def pca_basis(moments: Moments, num_components: int) -> Basis:
    """Return the ``num_components`` leading principal axes of a label; fewer where its rank is less.

    Axes are ordered by variance; in each the component of largest size is positive, so two fits
    of the same rows agree. Where eigenvalues are tied only the span is determined. Embeddings
    wider than D = 2048 go through :func:`randomized_pca_basis`.
    """
    width = len(moments.mean)
    num_components = min(num_components, width)
    values, vectors = linalg.eigh(
        moments.covariance, subset_by_index=(width - num_components, width - 1)
    )
    return _principal(moments.mean, values[::-1], vectors[:, ::-1])


def randomized_pca_basis(
    embeddings: FloatArray, weights: FloatArray, num_components: int, seed: int
) -> Basis:
    """Return the leading principal axes by randomized SVD, without a (D, D) covariance matrix.

    Args:
        embeddings: (rows, D).
        weights: how much each row belongs to the label, (rows,).
        num_components: number of axes.
        seed: what the first directions are drawn from.
    """
    normalized = np.asarray(weights, np.float64) / (float(weights.sum()) or 1.0)
    mean = normalized @ embeddings
    centered = (embeddings - mean) * np.sqrt(normalized)[:, None]
    _, singular_values, axes = randomized_svd(centered, num_components, random_state=seed % 2**32)
    return _principal(mean, singular_values**2, axes.T)


def random_basis(moments: Moments, num_components: int, generator: np.random.Generator) -> Basis:
    """Return random orthonormal directions in place of principal axes: a control."""
    width = len(moments.mean)
    directions = np.linalg.qr(generator.normal(size=(width, min(num_components, width))))[0]
    variances = np.einsum("ds,de,es->s", directions, moments.covariance, directions)
    return Basis(moments.mean, directions, _radius(variances))


def rotate(basis: Basis, generator: np.random.Generator) -> Basis:
    """Rotate the axes at random, which makes their variances equal in expectation."""
    matrix, upper = np.linalg.qr(
        generator.normal(size=(basis.num_subclasses, basis.num_subclasses))
    )
    # The signs make it uniform over all rotations (Mezzadri 2007).
    return Basis(basis.mean, basis.directions @ (matrix * np.sign(np.diag(upper))), basis.radius)


def _principal(mean: Float64Array, values: Float64Array, vectors: Float64Array) -> Basis:
    """Return the basis of eigenvectors (D, S) with variances (S,) falling; no axis without any."""
    rank = max(1, int((values > RANK_TOLERANCE * max(values[0], 0.0)).sum()))
    values, vectors = np.maximum(values[:rank], 0.0), vectors[:, :rank]
    largest = np.abs(vectors).argmax(axis=0)
    signs = np.sign(vectors[largest, np.arange(rank)])
    return Basis(mean, vectors * np.where(signs == 0, 1.0, signs), _radius(values))


def _radius(variances: Float64Array) -> float:
    # Rows that are all alike have no spread; every score is then 0 whatever it is divided by.
    return float(np.sqrt(variances.mean())) or 1.0
