"""What the Laplace and the Gaussian mechanism share: clip, add noise, go back to the simplex."""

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
    """Noise on every probability of every row.

    Any other model may stand in a client's place, so that the guarantee is for the whole client.
    Rows compose, and the projection onto the simplex is post-processing.

    Attributes:
        norm_order: the norm in which the sensitivity is measured, 1 or 2.
        diameter: how far apart two points of the simplex can be in that norm.
    """

    unit = "client"
    protection = "noisy-probabilities"
    stricter_if_smaller = ("clip_norm",)
    norm_order: ClassVar[Literal[1, 2]]
    diameter: ClassVar[float]

    noise_scale: PositiveFloat | None = Field(
        None, description="scale, in probability; calibrated to the budget when absent"
    )
    clip_norm: PositiveFloat | None = Field(
        None, description="largest distance of a row from uniform"
    )

    @property
    def sensitivity(self) -> float:
        """How far apart the rows of two clients can be after clipping."""
        return self.diameter if self.clip_norm is None else min(self.diameter, 2 * self.clip_norm)

    @abstractmethod
    def sample_noise(self, stream: NoiseStream, shape: tuple[int, ...]) -> Float64Array:
        """Return noise of scale 1."""

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return noisy probabilities (rows, labels) on the simplex."""
        clipped = clip_to_uniform(probs, self.clip_norm, self.norm_order)
        return project_to_simplex(clipped + self.scale * self.sample_noise(stream, probs.shape))


def clip_to_uniform(probs: Float64Array, radius: float | None, order: int) -> Float64Array:
    """Return rows (rows, labels) drawn towards uniform until their distance is ``radius``.

    ``order`` 1 or 2 is the norm of the distance. Rows are put on the simplex exactly first, so
    that the sensitivity holds for what float16 has stored.
    """
    exact: Float64Array = probs / probs.sum(axis=1, keepdims=True)
    if radius is None:
        return exact
    uniform = 1 / probs.shape[1]
    apart = np.linalg.norm(exact - uniform, ord=order, axis=1, keepdims=True)
    shrink = np.minimum(1.0, radius / np.maximum(apart, 1e-300))
    clipped: Float64Array = uniform + (exact - uniform) * shrink
    return clipped


def project_to_simplex(values: Float64Array) -> Float64Array:
    """Return the nearest point of the simplex for each row (rows, labels) (Duchi et al. 2008)."""
    ordered = -np.sort(-values, axis=1)
    sums = np.cumsum(ordered, axis=1) - 1
    counts = np.arange(1, values.shape[1] + 1)
    support = (ordered - sums / counts > 0).sum(axis=1)
    shift = sums[np.arange(len(values)), support - 1] / support
    nearest: Float64Array = np.maximum(values - shift[:, None], 0.0)
    return nearest
