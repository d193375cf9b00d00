"""Clipping, noise addition and simplex projection for the Laplace and Gaussian mechanisms."""

from __future__ import annotations

from abc import abstractmethod
from typing import ClassVar, Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.base import OutputPerturbation
from fedkd.scenario.base import PositiveFloat


class AdditiveNoise(OutputPerturbation):
    """Base class for mechanisms that add independent noise to every predicted probability.

    The sensitivity bound holds for any two teachers, so the guarantee is client-level. Privacy
    cost composes over samples, and the projection onto the simplex is post-processing.

    Attributes:
        norm_order: Order of the norm in which sensitivity is measured, 1 or 2.
        diameter: Diameter of the probability simplex in that norm.
    """

    unit = "client"
    protection = "noisy-probabilities"
    stricter_if_smaller = ("clip_norm",)
    norm_order: ClassVar[Literal[1, 2]]
    diameter: ClassVar[float]

    clip_norm: PositiveFloat | None = Field(
        None, description="Clip each prediction to this distance from the uniform distribution."
    )

    @property
    def sensitivity(self) -> float:
        """Maximum distance between any two clipped predictions."""
        return self.diameter if self.clip_norm is None else min(self.diameter, 2 * self.clip_norm)

    @abstractmethod
    def sample_noise(self, stream: NoiseStream, shape: tuple[int, ...]) -> Float64Array:
        """Sample noise with scale 1."""

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Clip, add noise and project onto the simplex. Shape: (num_samples, num_classes)."""
        clipped = clip_to_uniform(probs, self.clip_norm, self.norm_order)
        return project_to_simplex(clipped + self.scale * self.sample_noise(stream, probs.shape))


def clip_to_uniform(probs: Float64Array, radius: float | None, order: int) -> Float64Array:
    """Shrink each row of ``probs`` to within ``radius`` of the uniform distribution.

    ``order`` selects the L1 or L2 norm. Rows are renormalized first so that the sensitivity bound
    also holds for probabilities that were stored as float16.
    """
    normalized: Float64Array = probs / probs.sum(axis=1, keepdims=True)
    if radius is None:
        return normalized
    uniform = 1 / probs.shape[1]
    distance = np.linalg.norm(normalized - uniform, ord=order, axis=1, keepdims=True)
    shrink = np.minimum(1.0, radius / np.maximum(distance, 1e-300))
    clipped: Float64Array = uniform + (normalized - uniform) * shrink
    return clipped


def project_to_simplex(values: Float64Array) -> Float64Array:
    """Project each row onto the probability simplex in L2 norm (Duchi et al., 2008)."""
    ordered = -np.sort(-values, axis=1)
    sums = np.cumsum(ordered, axis=1) - 1
    counts = np.arange(1, values.shape[1] + 1)
    support = (ordered - sums / counts > 0).sum(axis=1)
    shift = sums[np.arange(len(values)), support - 1] / support
    nearest: Float64Array = np.maximum(values - shift[:, None], 0.0)
    return nearest
