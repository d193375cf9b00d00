"""Splits each label into subclasses that one teacher's embeddings show: LELP (Loo et al. 2024).

The steps of arXiv 2409.20449, section 3, on public rows:

1. take the directions that the teacher's head reads out of its embeddings (null projection),
2. find the principal axes of each label's rows, and rotate them so that none matters more,
3. soften a row's scores along them into r, the probability of each subclass given the label.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from typing import Any, Literal

import numpy as np
from sklearn.cluster import KMeans

from fedkd._utils.arrays import Float64Array, FloatArray, softmax
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.errors import ReleaseError, ScenarioError, expected
from fedkd.subclass.basis import (
    MAX_EXACT_PCA_DIM,
    Basis,
    Rotation,
    head_directions,
    pca_basis,
    project_out,
    random_basis,
    randomized_pca_basis,
    rotate,
)
from fedkd.subclass.statistics import Moments, class_moments

Splitter = Literal["pca", "random-projection", "k-means", "random", "uniform", "learned"]
KMEANS_N_INIT = 4


@dataclass(frozen=True)
class SubclassConfig:
    """How subclasses are made; the same for every client of a federation.

    Attributes:
        subclasses: S ≥ 1, subclasses of a label.
        beta: temperature > 0 of the scores, in units of their root mean square.
        splitter: ``pca`` is the paper's; ``learned`` asks the teacher for subclasses that it was
            trained on; the others are controls.
        null_projection: whether the directions that the teacher's head reads are taken out.
        rotation: how the principal axes are turned.
        seed: base seed of the rotations; set locally and not part of a request.
    """

    subclasses: int = 5
    beta: float = 0.25
    splitter: Splitter = "pca"
    null_projection: bool = True
    rotation: Rotation = "random"
    seed: int = 0

    def min_embedding_dim(self, num_classes: int) -> int:
        """Return how wide embeddings must be to have so many principal axes."""
        if self.splitter != "pca":
            return 1
        return self.subclasses + (num_classes if self.null_projection else 0)

    def to_fields(self) -> dict[str, int | float | str]:
        """Return the settings as plain scalars, for a request."""
        settings = {name: value for name, value in asdict(self).items() if name != "seed"}
        return settings | {"null_projection": int(self.null_projection)}

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> SubclassConfig:
        """Read what :meth:`fields` gave; raises :class:`ReleaseError` for what cannot be."""
        split = cls(
            int(fields["subclasses"]),
            float(fields["beta"]),
            fields["splitter"],
            bool(int(fields["null_projection"])),
            fields["rotation"],
        )
        if split.subclasses < 1 or not split.beta > 0:
            raise ReleaseError(
                expected(
                    "subclasses, beta",
                    (split.subclasses, split.beta),
                    "be at least 1 and > 0",
                    "subclasses = 5, beta = 0.25",
                )
            )
        return split


def subclass_conditionals(
    embeddings: FloatArray,
    head: FloatArray,
    membership: Float64Array,
    split: SubclassConfig,
    teacher: str,
) -> Float64Array:
    """Return each row's distribution over the subclasses of each label.

    Args:
        embeddings: the teacher's on the public rows, (rows, D).
        head: weights of the teacher's last layer, (labels, D).
        membership: how much a row belongs to a label, (rows, labels): the consensus of all
            teachers, so that all of them split the same population.
        split: how subclasses are made.
        teacher: name from which the teacher's own rotation is drawn.

    Returns:
        r (rows, labels, S) float64, Σ_s r = 1. A label with fewer than 2S + 2 rows gets fewer
        subclasses; those left over have probability 0.

    Raises:
        ReleaseError: embeddings that are not finite.
        ScenarioError: D < S + labels.
    """
    if split.splitter in ("uniform", "random"):
        return _control_conditionals(membership.shape, split, teacher)
    return softmax(subclass_scores(embeddings, head, membership, split, teacher), split.beta)


def subclass_scores(
    embeddings: FloatArray,
    head: FloatArray,
    membership: Float64Array,
    split: SubclassConfig,
    teacher: str,
) -> Float64Array:
    """Return z (rows, labels, S) float64, of which :func:`subclass_conditionals` are the softmax.

    It is −∞ for a subclass that a label does not have. Arguments as there.
    """
    rows = project_embeddings(embeddings, head, split)
    scores = np.full((*membership.shape, split.subclasses), -np.inf)
    rows_of_label = membership.sum(axis=0)
    moments: tuple[Moments | None, ...] = (None,) * membership.shape[1]
    if rows.shape[1] <= MAX_EXACT_PCA_DIM:
        moments = class_moments(rows, membership)
    for label, weights in enumerate(membership.T):
        count = supported_subclasses(split.subclasses, float(rows_of_label[label]))
        generator = make_rng(split.seed, teacher, 0, f"subclasses of label {label}")
        if split.splitter == "k-means":
            values = kmeans_scores(rows, weights, count, generator)
        else:
            fewer = replace(split, subclasses=count)
            values = _basis(rows, weights, moments[label], fewer, generator).scores(rows)
        scores[:, label, : values.shape[1]] = values
    return scores


def project_embeddings(
    embeddings: FloatArray, head: FloatArray, split: SubclassConfig
) -> Float64Array:
    """Return the embeddings (rows, D) float64, null-projected where the split says so."""
    values = np.asarray(embeddings, np.float64)
    bad = int((~np.isfinite(values)).sum())
    if bad:
        raise ReleaseError(
            expected("count of non-finite embeddings", bad, "equal 0", "another teacher")
        )
    width, labels = values.shape[1], len(head)
    if width < split.min_embedding_dim(labels):
        raise ScenarioError(
            expected(
                "width of the embedding",
                width,
                f"be at least subclasses + labels = {split.subclasses + labels}",
                "a wider last layer, fewer subclasses, or null_projection = false",
            )
        )
    return project_out(values, head_directions(head)) if split.null_projection else values


def supported_subclasses(num_subclasses: int, num_samples: float) -> int:
    """Return how many subclasses so many rows carry: S needs 2S + 2 of them, and 1 is always."""
    return max(1, min(num_subclasses, int((num_samples - 2) // 2)))


def kmeans_scores(
    embeddings: Float64Array,
    weights: Float64Array,
    num_clusters: int,
    generator: np.random.Generator,
) -> Float64Array:
    """Return scores by k-means in place of principal axes.

    Divided by a temperature and softmaxed they are the responsibilities of a mixture of equal
    Gaussians.

    Args:
        embeddings: embeddings, (n, D).
        weights: how much each counts, (n,).
        num_clusters: number of clusters.
        generator: draws the starts of Lloyd's iterations.

    Returns:
        −d²/2 to each center, (n, count), in units of the mean square distance to the nearest.
    """
    seed = int(generator.integers(2**31))
    clusters = KMeans(num_clusters, n_init=KMEANS_N_INIT, random_state=seed)
    clusters.fit(embeddings, sample_weight=weights)
    distance = clusters.transform(embeddings) ** 2
    unit = float(np.average(distance.min(axis=1), weights=weights)) or 1.0
    return np.asarray(-distance / (2 * unit))


def _basis(
    rows: Float64Array,
    weights: Float64Array,
    moments: Moments | None,
    split: SubclassConfig,
    generator: np.random.Generator,
) -> Basis:
    """Return the directions of one label; ``moments`` are None where embeddings are too wide."""
    if split.splitter == "random-projection" and moments is not None:
        return random_basis(moments, split.subclasses, generator)
    if moments is not None:
        basis = pca_basis(moments, split.subclasses)
    else:
        seed = derive_seed(split.seed, "", 0, "low rank")
        basis = randomized_pca_basis(rows, weights, split.subclasses, seed)
    return rotate(basis, generator) if split.rotation == "random" else basis


def _control_conditionals(
    shape: tuple[int, ...], split: SubclassConfig, teacher: str
) -> Float64Array:
    """Return conditionals that know nothing of the embeddings."""
    rows, labels = shape
    if split.splitter == "uniform":
        return np.full((rows, labels, split.subclasses), 1 / split.subclasses)
    generator = make_rng(split.seed, teacher, 0, "random subclasses")
    return np.eye(split.subclasses)[generator.integers(split.subclasses, size=(rows, labels))]
