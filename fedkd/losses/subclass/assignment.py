"""Assignment of samples to pseudo-subclasses (LELP, Loo et al., arXiv 2409.20449, section 3).

1. Project a teacher's transfer set embeddings onto the null space of its classification head.
2. Score each sample against each subclass. The paper runs PCA per class, and rotates the axes to
   even out their variances. Our default uses the distances to per-class k-means centers.
3. Apply a softmax to the scores to get p(subclass | class).
"""

from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray, softmax
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.errors import ReleaseError, ScenarioError
from fedkd.losses.subclass.basis import (
    MAX_EXACT_PCA_DIM,
    Basis,
    head_directions,
    pca_basis,
    project_out,
    randomized_pca_basis,
    rotate,
)
from fedkd.losses.subclass.class_moments import class_moments

Splitter = Literal["k-means", "pca", "random"]
MIN_KMEANS_WEIGHT = 0.01  # relative to the largest; skipping the rest keeps many classes fast


@dataclass(frozen=True)
class SubclassConfig:
    """Settings for splitting classes into LELP pseudo-subclasses, shared by all clients.

    Attributes:
        subclasses: Number of subclasses per class.
        beta: Softmax temperature, relative to the root mean square of the scores.
        splitter: ``k-means``, ``pca`` as in the paper, or ``random`` as a control.
        seed: Base seed of the random choices. It is set locally and not sent in requests.
    """

    subclasses: int = 5
    beta: float = 0.25
    splitter: Splitter = "pca"
    seed: int = 0

    def min_embedding_dim(self, num_classes: int) -> int:
        """Return the smallest embedding dimension with one PCA axis per LELP pseudo-subclass."""
        return self.subclasses + num_classes if self.splitter == "pca" else 1

    def to_fields(self) -> dict[str, int | float | str]:
        """Return the settings that all clients share, which identify stored replies."""
        return {name: value for name, value in asdict(self).items() if name != "seed"}


def subclass_conditionals(
    embeddings: FloatArray,
    head: FloatArray,
    membership: Float64Array,
    split: SubclassConfig,
    teacher: str,
) -> Float64Array:
    """Compute LELP's p(pseudo-subclass | class) for each sample from one teacher's embeddings.

    Args:
        embeddings: Transfer set embeddings, shape (num_samples, dim).
        head: Weights of the teacher's last layer, shape (num_classes, dim).
        membership: Soft class assignments (the consensus), shape (num_samples, num_classes).
        split: Subclass settings.
        teacher: Teacher name, used to seed the rotation.

    Returns:
        Probabilities, shape (num_samples, num_classes, num_subclasses). Small classes get fewer
        subclasses (see :func:`supported_subclasses`), and the unused ones have probability 0.

    Raises:
        ReleaseError: If the embeddings are not finite.
        ScenarioError: If the embedding dimension is too small.
    """
    count = split.subclasses
    if split.splitter == "random":
        generator = make_rng(split.seed, teacher, 0, "random subclasses")
        return np.eye(count)[generator.integers(count, size=membership.shape)]
    return softmax(subclass_scores(embeddings, head, membership, split, teacher), split.beta)


def subclass_scores(
    embeddings: FloatArray,
    head: FloatArray,
    membership: Float64Array,
    split: SubclassConfig,
    teacher: str,
) -> Float64Array:
    """Compute unscaled LELP pseudo-subclass logits from teacher embeddings, −∞ for unused ones.

    Args:
        embeddings: Teacher embeddings, shape (num_samples, dim).
        head: Weights of the teacher's output layer, shape (num_outputs, dim).
        membership: Soft class labels, shape (num_samples, num_classes).
        split: How classes are split into subclasses.
        teacher: Name of the teacher, which seeds the random choices.

    Returns:
        Logits, shape (num_samples, num_classes, num_subclasses).
    """
    features = project_embeddings(embeddings, head, split)
    if split.splitter != "k-means":
        bases = fit_bases(features, membership, split, teacher)
        scores = [basis.scores(features) for basis in bases]
    else:
        scores = [kmeans_scores(features, *args) for args in _per_class(membership, split, teacher)]
    return stack_scores(scores, split.subclasses)


def fit_bases(
    features: Float64Array, membership: Float64Array, split: SubclassConfig, teacher: str
) -> list[Basis]:
    """Fit axes that split classes into LELP pseudo-subclasses, after null-space projection.

    Args:
        features: Projected embeddings, shape (num_samples, dim).
        membership: Soft class labels, shape (num_samples, num_classes).
        split: How classes are split into subclasses.
        teacher: Name of the teacher, which seeds the random choices.
    """
    moments = class_moments(features, membership) if features.shape[1] <= MAX_EXACT_PCA_DIM else ()
    bases, seed = [], derive_seed(split.seed, "", 0, "low rank")
    for label, (weights, count, generator) in enumerate(_per_class(membership, split, teacher)):
        if not moments:
            basis = randomized_pca_basis(features, weights, count, seed)
        else:
            basis = pca_basis(moments[label], count)
        bases.append(rotate(basis, generator))
    return bases


def stack_scores(scores: list[Float64Array], num_subclasses: int) -> Float64Array:
    """Stack LELP pseudo-subclass logits to (samples, classes, subclasses), padding with −∞.

    Args:
        scores: Each class's logits, shape (num_samples, k) with k ≤ ``num_subclasses``.
        num_subclasses: Size of the result's last axis.
    """
    stacked = np.full((len(scores[0]), len(scores), num_subclasses), -np.inf)
    for label, values in enumerate(scores):
        stacked[:, label, : values.shape[1]] = values
    return stacked


def _per_class(
    membership: Float64Array, split: SubclassConfig, teacher: str
) -> Iterator[tuple[Float64Array, int, np.random.Generator]]:
    """Yield each class's sample weights, number of LELP pseudo-subclasses and random generator."""
    for label, size in enumerate(membership.sum(axis=0)):
        generator = make_rng(split.seed, teacher, 0, f"subclasses of label {label}")
        yield membership[:, label], supported_subclasses(split.subclasses, float(size)), generator


def project_embeddings(
    embeddings: FloatArray, head: FloatArray, split: SubclassConfig
) -> Float64Array:
    """Validate LELP embeddings, and project them onto the classifier head's null space.

    Args:
        embeddings: Teacher embeddings, shape (num_samples, dim).
        head: Weights of the teacher's output layer, shape (num_outputs, dim).
        split: How classes are split into subclasses.
    """
    values = np.asarray(embeddings, np.float64)
    bad = int((~np.isfinite(values)).sum())
    if bad:
        raise ReleaseError(
            "The teacher's $key contain $value NaN or infinite values.", key="embeddings", value=bad
        )
    dim, min_dim = values.shape[1], split.min_embedding_dim(len(head))
    if dim < min_dim:
        raise ScenarioError(
            f"LELP needs at least {min_dim} embedding dimensions, but the teacher has $value.",
            value=dim,
            code="embedding_too_small",
            hint="Use a wider teacher, or lower `num_subclasses`.",
        )
    return project_out(values, head_directions(head))


def supported_subclasses(num_subclasses: int, num_samples: float) -> int:
    """Cap a class's number of LELP pseudo-subclasses, as S > 1 of them need 2S + 2 samples."""
    return max(1, min(num_subclasses, int((num_samples - 2) // 2)))


def kmeans_scores(
    embeddings: Float64Array,
    weights: Float64Array,
    num_clusters: int,
    generator: np.random.Generator,
) -> Float64Array:
    """Compute LELP pseudo-subclass logits by weighted k-means, (num_samples, num_clusters).

    The logits are −d²/2 for the distance d to each center, divided by the mean squared distance to
    the nearest center. Their softmax gives the responsibilities of an isotropic Gaussian mixture.

    Args:
        embeddings: Teacher embeddings, shape (num_samples, dim).
        weights: Non-negative sample weights, shape (num_samples,).
        num_clusters: Number of subclasses. There are fewer if the class has few distinct points.
        generator: Source of the seed for k-means.
    """
    from sklearn.cluster import KMeans  # noqa: PLC0415  # slow to import

    is_member = weights >= MIN_KMEANS_WEIGHT * weights.max()
    members = embeddings[is_member]
    num_clusters = min(num_clusters, len(np.unique(members, axis=0)))
    if num_clusters == 1:
        return np.zeros((len(embeddings), 1))
    clusters = KMeans(num_clusters, n_init=1, random_state=int(generator.integers(2**31)))
    clusters.fit(members, sample_weight=weights[is_member])
    distance = clusters.transform(embeddings) ** 2
    scale = float(np.average(distance.min(axis=1), weights=weights)) or 1.0
    return np.asarray(-distance / (2 * scale))
