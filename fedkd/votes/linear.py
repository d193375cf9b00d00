"""The arithmetic of private votes on the embeddings of a frozen text encoder.

A sentence encoder already separates classes linearly, so records vote on the directions of its
embeddings, and not on queries. :class:`~fedkd.algorithms.votes.LinearVotes` runs these stages:

1. Clients release the noisy mean embedding and class sizes (``describe``). Texts of one domain
   share a large mean, on which the votes would otherwise waste their limited norm.
2. Records vote on their centered embeddings (:func:`vote_features`). If there are public texts of
   the same domain, the embeddings are also whitened (:class:`EmbeddingSpace`).
3. After the first votes, the server adds the embeddings of the class names, as far as the votes
   agree with them (:meth:`EmbeddingSpace.from_names`).
4. After the last votes, it pulls each class toward the public texts that the model assigns to it
   (:meth:`EmbeddingSpace.from_public`).
5. Clients release how overconfident the model is at five temperatures (``overconfidence``).

Stages 3 and 4 use only public data and earlier releases, so they cost no privacy budget. The
constants were chosen with MiniLM on Banking77, M10, ATIS and Sentiment140.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.generators.class_sizes import ClassSizes
from fedkd.generators.discriminant import normalize
from fedkd.votes.screening import RecordLimits

Values = Mapping[str, Float64Array]

# A schedule has fixed shapes, since a client reviews it without loading any model. Narrower
# embeddings are padded with zeros, and wider ones are truncated.
DIM = 512
BIAS = 0.15  # the constant feature, whose coefficients are the intercepts
# The norm of the other features. A vote thus stays within its bound even after it is rounded.
FEATURE_NORM = 0.98
COUNT_WEIGHT = 0.3  # of the number of records, beside the sum of their unit embeddings
DESCRIPTION_NORM = math.hypot(1, 1, COUNT_WEIGHT)
MIN_VARIANCE = 0.05  # of unit embeddings around their mean
NAME_WEIGHT = 25.0
MIN_PUBLIC = 200  # Fewer public texts add more error than they remove noise.
MAX_PUBLIC = 4000
MAX_SHIFT = 0.025  # squared distance of the public mean from the private one, per unit of variance
SHIFT_SLACK = 1.25  # allows for more than the expected error of the two means
ISOTROPIC_SAMPLES = 400  # The public covariance is shrunk as if by so many isotropic samples.
WHITENING_RIDGE = 0.03  # relative to the total variance
NOISE_RIDGE = 0.1  # likewise, at a signal-to-noise ratio of 1
PUBLIC_WEIGHT = 120.0  # at a signal-to-noise ratio of 1
HALF_WEIGHT_TEXTS = 3  # With so many public texts per class, their pull has half of that weight.
NUM_NEIGHBORS = 5
LABEL_SHARPNESS = 8.0
SINKHORN_STEPS = 3
SCALES = np.array([0.25, 0.5, 1, 2, 4])  # inverse temperatures
# A record's overconfidence is from −1 to 1, and no smaller at the last scale than at the first.
GAP_LIMITS = RecordLimits(math.sqrt(len(SCALES)), np.array([1.0, 0, 0, 0, -1]))
GAP_TOLERANCE = 0.3  # With this noise in the mean overconfidence, half of the correction applies.
_TINY = 1e-9


def rescale(embeddings: NDArray[Any]) -> Float64Array:
    """Truncate layer-normalized embeddings, shape (..., width), and scale them to a norm of 1.

    The factor is a constant, so a linear model of the result is also linear in the embeddings.
    """
    leading = np.asarray(embeddings[..., :DIM], np.float64)
    return leading / math.sqrt(leading.shape[-1])


def vote_features(embeddings: Float64Array, projection: Values) -> Float64Array:
    """Return the constant feature and the projected direction, shape (..., 1 + dim), of norm < 1.

    Args:
        embeddings: The result of :func:`rescale`, shape (..., dim).
        projection: The server's "center", shape (dim,), and "matrix", shape (dim, dim). The result
            is normalized afterward, so no choice of these can give a record more weight.

    Example:
        >>> vote_features(np.array([1.0, 0]), {"center": np.zeros(2), "matrix": 1e9 * np.eye(2)})
        array([0.15, 0.98, 0.  ])
    """
    directions = normalize(_project(embeddings - projection["center"], projection["matrix"]))
    constant = np.full((*directions.shape[:-1], 1), BIAS)
    return np.concatenate([constant, FEATURE_NORM * directions], axis=-1)


def _project(vectors: Float64Array, matrix: Float64Array) -> Float64Array:
    """Multiply by a symmetric matrix. A single value stands for that multiple of the identity."""
    return vectors * matrix.item() if matrix.size == 1 else vectors @ matrix


def description_limits(num_classes: int) -> RecordLimits:
    """Return the limits of a record's embedding, class and count. The last two are not negative."""
    return RecordLimits(DESCRIPTION_NORM, np.append(np.zeros(DIM), -np.ones(num_classes + 1)))


def calibrated_scale(gaps: Float64Array, error: float) -> float:
    """Return the factor for the logits at which the mean confidence equals the accuracy.

    Args:
        gaps: The noisy sum of ``overconfidence``, shape (5,). The exact sum is increasing.
        error: The standard deviation of its noise, per record. The larger it is, the closer the
            result stays to 1.

    Example:
        >>> calibrated_scale(np.array([-30.0, -20, -10, 0, 10]), error=0)
        2.0
    """
    reliability = 1 / (1 + (error / GAP_TOLERANCE) ** 2)
    return float(np.exp2(reliability * np.interp(0, np.sort(gaps), np.log2(SCALES))))


@dataclass(frozen=True)
class EmbeddingSpace:
    """What the server knows of the private embeddings before any record has voted.

    Attributes:
        center: Their mean, shape (dim,).
        matrix: The projection that follows centering, shape (dim, dim), or (1, 1) for none.
        norm: The typical norm of a projected embedding.
        sizes: The class sizes.
        snr: The mean class size, divided by the noise of one sum with the whole budget.
        public: Public embeddings of the same domain, shape (num_public, dim). There may be none.
    """

    center: Float64Array
    matrix: Float64Array
    norm: float
    sizes: ClassSizes
    snr: float
    public: Float64Array

    @classmethod
    def estimate(
        cls, total: Values, public: Float64Array, *, stddev: float, share: float, num_samples: int
    ) -> Self:
        """Denoise the clients' description, and fit the projection to any related public texts.

        Args:
            total: The noisy sum of ``describe``.
            public: The rescaled embeddings of any public texts, shape (num_public, dim).
            stddev: The standard deviation of the noise in each value of ``total``.
            share: The fraction of the privacy budget that ``total`` has cost.
            num_samples: The total size that the clients have declared.
        """
        num_public, dim = public.shape
        # A declared size has no noise, but may be a rough guess. Use it only if it is plausible.
        size = max(float(total["count"][0]) / COUNT_WEIGHT, 1.0)
        if abs(size - num_samples) < 3 * stddev / COUNT_WEIGHT:
            size = max(num_samples, 1)
        sizes = ClassSizes.estimate(total["classes"], stddev, size)
        even = size / len(sizes.means)
        snr = even * DESCRIPTION_NORM / max(stddev * math.sqrt(share), _TINY)

        center = total["embedding"][:dim] / size
        error = dim * (stddev / size) ** 2
        if num_public < MIN_PUBLIC or not _is_related(public, center, error):
            center = _shrink(center, stddev / size)
            norm = math.sqrt(max(1 - float(center @ center), MIN_VARIANCE))
            return cls(center, np.eye(1), norm, sizes, snr, public[:0])
        public_error = public.var(axis=0).sum() / num_public
        center += error / (error + public_error) * (public.mean(axis=0) - center)
        matrix = _whitening(public, NOISE_RIDGE / snr)
        norm = float(np.linalg.norm((public - center) @ matrix)) / math.sqrt(num_public)
        return cls(center, matrix, norm, sizes, snr, public)

    @property
    def prior(self) -> Float64Array:
        """The class frequencies, shape (num_classes,). None is zero, even without noise."""
        counts = self.sizes.means.clip(_TINY)
        return np.asarray(counts / counts.sum())

    @property
    def projection(self) -> dict[str, Float64Array]:
        """The input that clients pass to :func:`vote_features`."""
        return {"center": self.center, "matrix": self.matrix}

    def from_names(self, names: Float64Array, mean_votes: Float64Array) -> Float64Array:
        """Return coefficients that point each class at its name, shape (dim, num_classes).

        Their size is their inner product with the votes. That is about 0 for codes and for wrong
        names, which therefore change nothing.

        Args:
            names: The rescaled embeddings of the class names, shape (num_classes, dim).
            mean_votes: The first round's votes per record, shape (dim, num_classes).
        """
        guess = normalize(_project(names - names.mean(axis=0), self.matrix)).T
        agreement = np.vdot(guess, mean_votes) / (1 - self.prior @ self.prior)
        return NAME_WEIGHT * max(float(agreement), 0.0) * guess

    def from_public(self, coefficients: Float64Array) -> Float64Array:
        """Pull each class toward its public texts; return the new weights, (dim, num_classes).

        This is one step of self-training. The model's labels are smoothed by label propagation
        (Zhu and Ghahramani, 2002), and balanced to the class frequencies. The public embeddings
        have no noise, so they count more the noisier the votes are.

        Args:
            coefficients: The model after the votes, shape (1 + dim, num_classes).
        """
        from sklearn.neighbors import kneighbors_graph  # noqa: PLC0415  # slow import

        points = normalize((self.public - self.public.mean(axis=0)) @ _whitening(self.public, 0))
        edges = kneighbors_graph(points, NUM_NEIGHBORS, include_self=True)
        edges = edges + edges.T
        graph = edges.multiply(1 / edges.sum(axis=1))
        features = vote_features(self.public, self.projection)
        labels = softmax(LABEL_SHARPNESS * (graph @ (features @ coefficients)))
        labels = np.square(graph @ (graph @ (graph @ labels))) + _TINY
        for _ in range(SINKHORN_STEPS):
            labels *= self.prior / labels.sum(axis=0)
            labels /= labels.sum(axis=1, keepdims=True)
        trust = len(points) / (len(points) + HALF_WEIGHT_TEXTS * len(self.prior))
        voted = coefficients[1:]
        pulled = voted + trust * PUBLIC_WEIGHT / self.snr * normalize(labels.T @ features[:, 1:]).T
        # The model's own labels are no evidence, so they must not raise its confidence.
        before, after = ((features[:, 1:] @ model).std(axis=1).mean() for model in (voted, pulled))
        return np.asarray(pulled * before / max(after, _TINY))

    def head(self, coefficients: Float64Array) -> dict[str, Float64Array]:
        """Convert the model, shape (1 + dim, num_classes), to a linear layer on rescaled inputs.

        It divides by the typical norm instead of each embedding's own, which keeps it linear.

        Returns:
            Its "weight", shape (num_classes, dim), and its "bias", shape (num_classes,).
        """
        weight = FEATURE_NORM / self.norm * _project(coefficients[1:].T, self.matrix)
        return {"weight": weight, "bias": BIAS * coefficients[0] - weight @ self.center}


def _shrink(values: Float64Array, stddev: float) -> Float64Array:
    """Shrink a noisy vector toward zero by the part of it that is noise (James and Stein, 1961)."""
    return values * max(0.0, 1 - stddev**2 / max(float(np.square(values).mean()), _TINY))


def _is_related(public: Float64Array, center: Float64Array, error: float) -> bool:
    """Return whether public embeddings have the private mean, up to its squared ``error``.

    Texts from another domain would mislead both the whitening and the self-training.
    """
    variance = public.var(axis=0).sum()
    limit = MAX_SHIFT * variance + SHIFT_SLACK * (error + variance / len(public))
    return bool(variance > _TINY and np.square(public.mean(axis=0) - center).sum() < limit)


def _whitening(public: Float64Array, noise_ridge: float) -> Float64Array:
    """Return a symmetric matrix that evens out the public variance, shape (dim, dim).

    Directions with less than the fraction ``noise_ridge`` of the variance are damped instead,
    because the votes on them would be mostly noise.
    """
    num_public, dim = public.shape
    values, axes = np.linalg.eigh(np.cov(public, rowvar=False))
    values = num_public * values.clip(0) / values.sum() + ISOTROPIC_SAMPLES / dim
    values /= values.sum()
    gains = np.sqrt(values / (values + noise_ridge) / (values + WHITENING_RIDGE))
    return np.asarray(axes * gains @ axes.T)
