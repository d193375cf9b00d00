"""Class prototypes: the class sums of embedding statistics, helped by unlabeled public samples.

The sums and the classifier are those of :class:`~fedkd.generators.EmbeddingKind`. Public samples
supply a projection that spends the budget on fewer dimensions, centroids that denoise the means,
and the variance. The constants were chosen on validation sets.

Clients normalize after projecting, so no projection that the server chooses can raise the
sensitivity. Everything after the noise is post-processing.
"""

import math
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple, Self

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd.errors import ArgumentError, Notice
from fedkd.generators.base import SENSITIVITY, Generator, PublicFacts, Shapes, Totals
from fedkd.generators.discriminant import RIDGE, ClassMeans, normalize
from fedkd.generators.embeddings import EmbeddingKind

MIN_DIM = 32
MAX_DIM = 4096
DIM_PER_SNR = 8
MIN_STDDEV = 0.01 * SENSITIVITY  # The prior is estimated in units of the noise, so it cannot be 0.
WHITENING = 0.25
MIN_RELATIVE_NORM = 1e-3
MAX_SHRINKAGE = 0.9
SHRINKAGE_POWER = 4
SINKHORN_STEPS = 15
RELIABILITY_POWER = 0.25  # Noisy means call for a higher temperature.


class Projection(NamedTuple):
    """The map ``(x - mean) @ matrix``, with shapes (num_features,) and (num_features, dim)."""

    mean: Float64Array
    matrix: Float64Array

    def directions(self, features: FloatArray) -> Float64Array:
        """Project and normalize features, from shape (num_samples, num_features) to (…, dim).

        Any projection, even a hostile one, gives finite vectors of at most unit length.
        """
        with np.errstate(all="ignore"):
            # One product per sample: in a batched one, rounding depends on the other samples, and a
            # hostile projection could amplify that.
            projected = ((features - self.mean)[:, None] @ self.matrix)[:, 0]
            # An encoder's rounding errors also depend on the batch, so they must not be scaled up.
            gain = np.linalg.norm(self.matrix, axis=0).max()
            floor = MIN_RELATIVE_NORM * gain * np.linalg.norm(features, axis=1, keepdims=True)
            norms = np.maximum(np.linalg.norm(projected, axis=1, keepdims=True), floor)
            return np.asarray(np.nan_to_num(projected / norms.clip(1e-100)))


@dataclass(frozen=True)
class ClassSumKind(EmbeddingKind):
    """Embedding statistics without the norms and moments, which only sampling needs.

    Public samples take the place of a sampler. The inputs of :meth:`compute` are the result of
    :meth:`Projection.directions`, and short ones stay short.

    Attributes:
        projection: The projection that the clients apply, or None if they only normalize.
        public: Features of the public samples, shape (num_samples, num_features). Only
            :meth:`fit` needs them.
    """

    name: ClassVar[str] = "class_sums"
    reveals: ClassVar[str] = "class sizes and per-class sums of private samples' features"
    input_types: ClassVar[tuple[str, ...]] = ()
    has_sampler: ClassVar[bool] = False

    projection: Projection | None = field(default=None, compare=False, repr=False)
    public: FloatArray | None = field(default=None, compare=False, repr=False)

    @classmethod
    def from_facts(cls, facts: PublicFacts) -> Self:
        """Under DP, project onto as many principal components as stand out from the noise."""
        public = facts.features
        assert public is not None, "the kind reads features"
        if not facts.noise_multiplier:
            return cls(facts.num_classes, public.shape[1], public=public)
        snr = signal_to_noise(
            facts.num_samples,
            facts.num_classes,
            facts.noise_multiplier,
            facts.num_protected_clients,
        )
        projection = fit_projection(public, projection_dim(snr))
        dim = projection.matrix.shape[1]
        return cls(facts.num_classes, dim, projection=projection, public=public)

    @property
    def shapes(self) -> Shapes:
        """One row per class, with its scaled size in the first column."""
        return {"sums": (self.num_classes, 1 + self.dim)}

    @property
    def parameter_shapes(self) -> Shapes:
        """The linear classifier, and the class frequencies with the variance of their noise."""
        num_features = self.dim if self.projection is None else len(self.projection.mean)
        return {
            "class_counts": (self.num_classes,),
            "prior_variance": (),
            "weight": (self.num_classes, num_features),
            "bias": (self.num_classes,),
        }

    def _fit(self, total: Totals, stddev: float) -> dict[str, Float64Array]:
        assert self.public is not None, "set by from_facts"
        weight, bias = fit_head(total["sums"], stddev, self.public, self.projection)
        prior, variance = estimate_prior(total["sums"], stddev)
        noise = np.array(variance)
        return {"class_counts": prior, "prior_variance": noise, "weight": weight, "bias": bias}

    def build(self, parameters: Totals) -> ClassPrototypes:
        """Return the classifier with parameters of the declared :attr:`parameter_shapes`."""
        return ClassPrototypes(self, parameters)

    @property
    def _sum_share(self) -> float:
        return 1.0

    def _directions(self, embeddings: Float64Array) -> Float64Array:
        return np.asarray(embeddings / np.linalg.norm(embeddings, axis=1, keepdims=True).clip(1))


class ClassPrototypes(Generator):
    """A linear classifier on frozen features. Its "class_counts" are only relative."""

    @property
    def class_prior(self) -> tuple[Float64Array, float]:
        """The class frequencies, shape (num_classes,), and the variance of the noise in each."""
        return self.class_counts, float(self.parameters["prior_variance"])

    def warnings(self) -> list[Notice]:
        """Return none, since the signal is forecast before any budget is spent."""
        return []

    @property
    def _sample_width(self) -> int:
        return 1

    def _sample(self, labels: Int64Array, rng: np.random.Generator) -> Any:
        raise ArgumentError("Class prototypes draw no samples. Pass public ones.")

    def _logits(self, inputs: Any) -> Float64Array:
        return np.asarray(inputs @ self.parameters["weight"].T + self.parameters["bias"])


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
    norm = client_norm(num_samples / num_clients, num_classes) if num_clients else 0
    return num_samples / (num_classes * noise * (norm or 1))


def client_norm(num_samples: float, num_classes: int) -> float:
    """Estimate the norm of one client's class sums, in units of a sample."""
    return math.sqrt(num_samples + 0.3 * num_samples**2 / num_classes)  # 0.3: cosine in a class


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


def fit_head(
    total: Float64Array | Int64Array,
    stddev: float,
    public: FloatArray,
    projection: Projection | None,
) -> tuple[Float64Array, Float64Array]:
    """Turn noisy class sums into a linear classifier on the original features.

    Args:
        total: The clients' :class:`ClassSumKind` sums plus noise, shape (num_classes, 1 + dim).
        stddev: Standard deviation of the noise in each value of ``total``, or 0.
        public: Features of unlabeled public samples, shape (num_samples, num_features).
        projection: The projection that the clients used, or None if they only normalized.

    Returns:
        Weights of shape (num_classes, num_features) and biases of shape (num_classes,).

    Example:
        >>> rng, labels = np.random.default_rng(0), np.arange(400) % 2
        >>> private, public = rng.normal(size=(2, 400, 8)) + 4 * labels[:, None]
        >>> projection, stddev = fit_projection(public, 4), 3.73 * SENSITIVITY  # epsilon 1
        >>> sums = ClassSumKind(2, 4).compute(projection.directions(private), labels, None)["sums"]
        >>> weight, bias = fit_head(rng.normal(sums, stddev), stddev, public, projection)
        >>> (public[:4] @ weight.T + bias).argmax(axis=1)
        array([0, 1, 0, 1])
    """
    kind = ClassSumKind(len(total), total.shape[1] - 1)
    classes = kind.estimate_means(total.astype(np.float64), stddev)
    is_projected = projection is not None
    projection = projection or fit_projection(public, kind.dim)
    projected = (public - projection.mean) @ projection.matrix
    directions = normalize(projected)
    # Dividing by the mean norm instead of each sample's own keeps the classifier linear.
    matrix = projection.matrix / (np.linalg.norm(projected, axis=1).mean() or 1)
    if not is_projected:
        features = classes.means * np.linalg.norm(public, axis=1).mean()
        classes = replace(classes, means=(features - projection.mean) @ matrix)
    elif stddev:
        classes = _move_toward_public(classes, directions)
    variance = (1 + RIDGE) * _variance_along_means(classes, directions)
    variance /= classes.reliability**RELIABILITY_POWER
    weight, bias = classes.discriminant((classes.means - classes.center) / variance)
    weight = weight @ matrix.T
    return weight, bias - weight @ projection.mean


def estimate_prior(total: Float64Array | Int64Array, stddev: float) -> tuple[Float64Array, float]:
    """Estimate the class frequencies from the first two arguments of :func:`fit_head`.

    Returns:
        The frequencies, shape (num_classes,), and the variance of the noise in each.
    """
    counts = total[:, 0].clip(MIN_STDDEV) / max(stddev, MIN_STDDEV)  # in units of the noise
    return np.asarray(counts / counts.sum(), np.float64), float(counts.sum() ** -2)


def _move_toward_public(classes: ClassMeans, public: Float64Array) -> ClassMeans:
    """Denoise each mean's direction from the center with public unit vectors, shape (n, dim)."""
    counts = classes.counts.clip(1e-9)  # Noise can leave a class, or all of them, without samples.
    prior = counts / counts.sum()
    sums = _denoise(classes.sums / classes.stddev, public, prior)
    lengths = np.linalg.norm(classes.means - classes.center, axis=1, keepdims=True)
    axes = normalize(sums - np.outer(prior, sums.sum(axis=0)))
    return replace(classes, means=classes.center + lengths * axes)


def _variance_along_means(classes: ClassMeans, public: Float64Array) -> float:
    """Estimate the within-class variance in the directions in which the classes differ."""
    centered = classes.means - classes.center
    axes = normalize(centered).T
    between = classes.counts @ np.square(centered @ axes) / classes.size
    return max(float(np.mean((public @ axes).var(axis=0) - between)), classes.variance)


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
