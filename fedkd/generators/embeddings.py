"""Synthetic embeddings of a frozen encoder or backbone: class Gaussians with one covariance."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, ClassVar, Self

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, Int64Array, check_shape
from fedkd._utils.fixed_point import scale_to_norm
from fedkd.generators.base import (
    SENSITIVITY,
    Generator,
    GeneratorKind,
    PublicFacts,
    RequestFields,
    Shapes,
    Totals,
    check_integer,
    standard_normal,
)
from fedkd.generators.discriminant import (
    RIDGE,
    ClassMeans,
    count_unit,
    normalize,
    sum_directions,
)
from fedkd.generators.moments import GramCode, clipped_eigh
from fedkd.generators.perturbation import SampleWeights

MAX_DIM = 16_384
MAX_MOMENT_DIM = 1024  # Further dimensions count as independent within a class.
MAX_RANK = 256  # The remaining variance is sampled independently per dimension.
MOMENT_SHARE = 0.3  # of the squared sensitivity, and thus of the privacy budget
NORM_SHARE = 0.01
NOISE_PEOPLE = 4  # Without DP, the noise in a sum is like that of so many random unit vectors.
MAX_MOMENT_NOISE = 3.0  # spectral norm of the noise, relative to the mean eigenvalue
FEATURE_NORM = 2**12  # of the integer vectors in the Gram matrix
LOG_NORM_CENTER = 3.0  # Norms are clipped to 2 ** (center ± radius).
LOG_NORM_RADIUS = 7.0
EFFECTIVE_DIM = 100
MIXUP_FRACTION = 0.6
SPREAD = 1.3  # of the samples, relative to the estimated standard deviations


@dataclass(frozen=True)
class EmbeddingKind(GeneratorKind):
    """Class sizes and sums of unit embeddings, their mean log norm, and one pooled Gram matrix.

    Covariances per class are never released, because they identify their members almost surely.

    Proof of the sensitivity. Each of the three parts of a sample's contribution is an integer
    vector within that part's share of the squared norm; for the last one, see :class:`GramCode`.

    Attributes:
        dim: Size of an embedding.
        moment_dim: How many leading dimensions the Gram matrix covers. With 0, the classifier
            consists of class prototypes.

    Example:
        >>> labels = np.arange(400) % 2
        >>> embeddings = np.random.default_rng(0).normal(size=(400, 8)) + 4 * np.eye(8)[labels]
        >>> kind = EmbeddingKind.plan(dim=8, num_classes=2, num_samples=400)
        >>> generator = kind.fit(kind.compute(embeddings, labels))
        >>> generator.sample(5, seed=0).shape, generator.predict_proba(embeddings[:2]).argmax(1)
        ((5, 8), array([0, 1]))
    """

    name: ClassVar[str] = "embeddings"
    statistic: ClassVar[str] = "embedding_statistics"
    reveals: ClassVar[str] = (
        "class sizes, per-class sums and one covariance matrix of private samples' embeddings"
    )
    noun: ClassVar[str] = "embeddings"
    input_types: ClassVar[tuple[str, ...]] = ("text", "pair", "image")
    planned_fields: ClassVar[tuple[str, ...]] = ("dim", "moment_dim")
    reads_features: ClassVar[bool] = True
    class_array: ClassVar[str] = "sums"

    dim: int
    moment_dim: int = 0

    def __post_init__(self) -> None:
        check_integer("dim", self.dim, 1, MAX_DIM)
        check_integer("moment_dim", self.moment_dim, 0, min(self.dim, MAX_MOMENT_DIM))
        super().__post_init__()

    @classmethod
    def plan(
        cls, dim: int, num_classes: int, num_samples: int, noise_multiplier: float = 0.0
    ) -> Self:
        """Include second moments unless noise would drown them.

        Args:
            dim: Size of an embedding.
            num_classes: Number of classes.
            num_samples: The total that the clients declare.
            noise_multiplier: Noise in the sum over clients, relative to the sensitivity, or 0.
        """
        kind = cls(num_classes, dim, min(dim, MAX_MOMENT_DIM))
        noise = kind._spectral_noise(noise_multiplier * SENSITIVITY)
        return (
            kind if noise <= MAX_MOMENT_NOISE * num_samples / dim else replace(kind, moment_dim=0)
        )

    @classmethod
    def from_facts(cls, facts: PublicFacts) -> Self:
        """Call :meth:`plan`."""
        assert facts.features is not None, "the kind reads features"
        dim = facts.features.shape[1]
        return cls.plan(dim, facts.num_classes, facts.num_samples, facts.noise_multiplier)

    def required_without_dp(self) -> RequestFields:
        """Require all second moments. A client compares ``dim`` with its own features."""
        return self.plan(self.dim, self.num_classes, num_samples=0).to_request()

    def explain_budget(self) -> str:
        """Say in a sentence how the statistics share a privacy budget, and why."""
        sums = f"{self._sum_share:.0%} of the budget goes to class sizes and sums"
        norm = f"{NORM_SHARE:.0%} to the embeddings' mean norm"
        if not self.moment_dim:
            return f"{sums} and {norm}, since noise would drown second moments."
        return (
            f"{sums}, {norm} and {MOMENT_SHARE:.0%} to second moments, since there are enough "
            "samples to estimate a covariance."
        )

    @property
    def _sum_share(self) -> float:
        return 1 - NORM_SHARE - (MOMENT_SHARE if self.moment_dim else 0)

    @property
    def _sum_norm(self) -> float:
        return SENSITIVITY * math.sqrt(self._sum_share)

    @property
    def size_weights(self) -> Float64Array:
        """Select the first column, which counts the samples."""
        return np.eye(1, 1 + self.dim).ravel() / count_unit(self._sum_norm)

    @property
    def perturbation_stddev(self) -> float:
        """The standard deviation of the noise that a client without DP adds to each value."""
        return self._sum_norm * math.sqrt(NOISE_PEOPLE / self.dim)

    @property
    def _norm_unit(self) -> int:
        return math.floor(SENSITIVITY * math.sqrt(NORM_SHARE))

    @cached_property
    def gram(self) -> GramCode:
        """The encoding of the second moments."""
        return GramCode(self.moment_dim, FEATURE_NORM**2, SENSITIVITY * math.sqrt(MOMENT_SHARE))

    def _spectral_noise(self, stddev: float) -> float:
        """Return the largest eigenvalue of the noise in the Gram matrix of unit vectors."""
        return 2 * math.sqrt(self.moment_dim) * stddev * self.gram.divisor / FEATURE_NORM**2

    @property
    def shapes(self) -> Shapes:
        """Class sums with the scaled class size first, the log norms, and the upper triangle."""
        shapes = {"sums": (self.num_classes, 1 + self.dim), "log_norms": (1,)}
        return {**shapes, "moments": (self.gram.size,)} if self.moment_dim else shapes

    @property
    def sample_norms(self) -> Mapping[str, float]:
        """The largest L2 norm that one sample adds to each statistic."""
        moments = self.gram.sensitivity
        return {"sums": self._sum_norm, "log_norms": self._norm_unit, "moments": moments}

    @property
    def parameter_shapes(self) -> Shapes:
        """The class Gaussians of unit embeddings, their norm, and the classifier."""
        return {
            "class_counts": (self.num_classes,),
            "signal": (),
            "means": (self.num_classes, self.dim),
            "loadings": (self.moment_dim, min(self.moment_dim, MAX_RANK)),
            "stddevs": (self.dim,),
            "norm": (),
            "weight": (self.num_classes, self.dim),
            "bias": (self.num_classes,),
        }

    def _compute(self, inputs: Any, weights: SampleWeights) -> dict[str, Float64Array]:
        embeddings = self.clean(inputs)
        directions = self._directions(embeddings)
        log_norms = np.log2(np.linalg.norm(embeddings, axis=1).clip(1e-100))
        scaled = ((log_norms - LOG_NORM_CENTER) / LOG_NORM_RADIUS).clip(-1, 1) * self._norm_unit
        arrays = {
            "sums": sum_directions(directions, weights, self._sum_norm),
            "log_norms": np.atleast_1d(weights.total @ np.rint(scaled)),
        }
        if self.moment_dim:
            features = scale_to_norm(directions, FEATURE_NORM)[:, : self.moment_dim]
            arrays["moments"] = self.gram.encode(features, weights.total)
        return arrays

    def _directions(self, embeddings: Float64Array) -> Float64Array:
        return normalize(embeddings)

    def estimate_means(self, sums: Float64Array, stddev: float) -> ClassMeans:
        """Decode the total of the array "sums" into class means.

        Args:
            sums: Scaled class sizes followed by the class sums, shape (num_classes, 1 + dim).
            stddev: Standard deviation of the noise in each value.
        """
        return ClassMeans.estimate(sums, stddev, self._sum_norm)

    def clean(self, inputs: Any) -> Float64Array:
        """Return embeddings of shape (num_samples, dim), with zeros for non-finite values."""
        embeddings = np.asarray(inputs, np.float64)
        check_shape("inputs", embeddings.shape, (len(embeddings), self.dim))
        return np.nan_to_num(embeddings, posinf=0, neginf=0).clip(-1e100, 1e100)

    def _fit(self, total: Totals, stddev: float) -> dict[str, Float64Array]:
        classes = self.estimate_means(total["sums"], stddev)
        counts = classes.counts
        means = classes.means
        size = classes.size
        variance = classes.variance
        values = np.zeros(0)
        vectors = np.zeros((0, 0))
        if self.moment_dim:
            leading = means[:, : self.moment_dim]
            gram = self.gram.decode(total["moments"]) / FEATURE_NORM**2
            values, vectors = clipped_eigh((gram - (leading.T * counts) @ leading) / size)
            # Clipping the negative eigenvalues of noise adds variance that the data cannot have.
            values /= max(values.sum() / (variance * self.dim), 1)
        ridge = RIDGE * variance + self._spectral_noise(stddev) / size / 2
        centered = means - classes.center
        directions = centered / (variance + ridge)
        precision = (vectors / (values + ridge)) @ vectors.T
        directions[:, : self.moment_dim] = centered[:, : self.moment_dim] @ precision
        if not self.moment_dim:  # Classes differ along directions of far more than mean variance.
            directions /= 1 + classes.reliability * max(self.dim / EFFECTIVE_DIM - 1, 0)
        weight, bias = classes.discriminant(directions)
        variances = np.full(self.dim, variance)
        variances[: self.moment_dim] = np.square(vectors[:, MAX_RANK:]) @ values[MAX_RANK:]
        log_norm = np.clip(np.sum(total.get("log_norms", 0)) / self._norm_unit / size, -1, 1)
        return {
            "class_counts": counts,
            "signal": np.array(classes.signal),
            "means": means,
            "loadings": (vectors * np.sqrt(values))[:, :MAX_RANK],
            "stddevs": np.sqrt(variances),
            "norm": np.array(2 ** (LOG_NORM_CENTER + LOG_NORM_RADIUS * log_norm)),
            "weight": weight,
            "bias": bias,
        }

    def build(self, parameters: Totals) -> Generator:
        """Return the generator with parameters of the declared :attr:`parameter_shapes`."""
        return EmbeddingGenerator(self, parameters)


class EmbeddingGenerator(Generator):
    """Class Gaussians on a sphere, and linear discriminant analysis of unit embeddings.

    Some samples are mixed with another one (Zhang et al., 2018), to cover the class boundaries.
    All are spread out, since noise hides correlations along which real samples vary.
    """

    kind: EmbeddingKind
    non_negative = ("stddevs", "norm")

    @property
    def _sample_width(self) -> int:
        return self.kind.dim

    def _sample(self, labels: Int64Array, rng: np.random.Generator) -> Float32Array:
        loadings = self.parameters["loadings"]
        noise = standard_normal(rng, (len(labels), self.kind.dim)) * self.parameters["stddevs"]
        factors = standard_normal(rng, (len(labels), loadings.shape[1]))
        noise[:, : len(loadings)] += factors @ loadings.T
        points = normalize(self.parameters["means"][labels] + SPREAD * noise)
        is_mixed = rng.random((len(labels), 1)) < MIXUP_FRACTION
        weights = is_mixed * rng.random((len(labels), 1)) / 2
        mixed = normalize((1 - weights) * points + weights * np.roll(points, 1, axis=0))
        return (self.parameters["norm"] * mixed).astype(np.float32)

    def _logits(self, inputs: Any) -> Float64Array:
        directions = normalize(self.kind.clean(inputs))
        return directions @ self.parameters["weight"].T + self.parameters["bias"]
