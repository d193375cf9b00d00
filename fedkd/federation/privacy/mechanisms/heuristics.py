"""Deterministic post-processing of predictions, without a privacy guarantee.

In our measurements, rounding, top-k and argmax do not hinder inference of a client's class
distribution, and temperature scaling is invertible.
"""

from __future__ import annotations

from typing import Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.config import PositiveInt
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.privacy.mechanisms.base import Mechanism


class Unprotected(Mechanism):
    """Release predictions unmodified, without a privacy guarantee."""

    name: Literal["none"] = "none"

    description = "unmodified"


class Temperature(Mechanism):
    """Soften predictions by temperature scaling: softmax(logits / T)."""

    name: Literal["temperature"] = "temperature"
    temperature: float = Field(ge=1, description="Softmax temperature for released predictions.")

    protection = "heuristic"
    description = "softened by invertible temperature scaling"
    stricter_if_larger = ("temperature",)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return temperature-scaled probabilities, shape (num_samples, num_classes)."""
        with np.errstate(divide="ignore"):
            logits: Float64Array = np.log(probs) / self.temperature
        return softmax(logits)


class TopK(Mechanism):
    """Keep the k largest probabilities of each prediction and renormalize them."""

    name: Literal["top-k"] = "top-k"
    k: PositiveInt = Field(description="Number of most probable classes to keep per prediction.")

    protection = "heuristic"
    description = "truncated to the top k classes"
    stricter_if_smaller = ("k",)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return probabilities with at most ``k`` nonzero entries per sample."""
        if self.k >= probs.shape[1]:
            return probs
        order = np.argsort(-probs, axis=1, kind="stable")[:, : self.k]
        largest = np.zeros_like(probs)
        np.put_along_axis(largest, order, np.take_along_axis(probs, order, axis=1), axis=1)
        return np.asarray(largest / largest.sum(axis=1, keepdims=True))


class Rounding(Mechanism):
    """Round probabilities with the largest remainder method, so that they still sum to 1."""

    name: Literal["rounding"] = "rounding"
    decimals: int = Field(ge=1, le=6, description="Decimal places to keep in each probability.")

    protection = "heuristic"
    description = "rounded"
    stricter_if_smaller = ("decimals",)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return rounded probabilities, shape (num_samples, num_classes)."""
        steps = 10**self.decimals
        scaled = probs / probs.sum(axis=1, keepdims=True) * steps
        floor = np.floor(scaled)
        missing_steps = np.rint(steps - floor.sum(axis=1)).astype(np.int64)
        rank = np.argsort(np.argsort(floor - scaled, axis=1, kind="stable"), axis=1, kind="stable")
        return np.asarray((floor + (rank < missing_steps[:, None])) / steps)


class Argmax(Mechanism):
    """Release only the predicted class of each sample (hard labels)."""

    name: Literal["argmax"] = "argmax"

    protection = "heuristic"
    description = "reduced to hard labels"

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return one-hot predictions, shape (num_samples, num_classes)."""
        return np.asarray(np.eye(probs.shape[1])[probs.argmax(axis=1)])
