"""Output perturbations without a privacy guarantee. These are not privacy mechanisms.

Proof: none, for the output is a function of the answer without noise. Measured on released answers,
rounding, top-k and argmax leave the inference of a client's label distribution where it was, and
temperature can be undone.
"""

from __future__ import annotations

from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.base import Mechanism
from fedkd.scenario.base import PositiveInt


class Temperature(Mechanism):
    """Softer answers: p^(1/T), renormalized, which is the softmax of logits over T."""

    name: Literal["temperature"] = "temperature"
    temperature: Annotated[float, Field(ge=1)] = Field(description="T, 1 or more")

    protection = "heuristic"
    description = "softened, which can be undone and guarantees nothing"
    stricter_if_larger = ("temperature",)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return softened probabilities (rows, labels)."""
        with np.errstate(divide="ignore"):
            logits: Float64Array = np.log(probs) / self.temperature
        return softmax(logits)


class TopK(Mechanism):
    """The largest probabilities of each row, renormalized; the rest are 0."""

    name: Literal["top-k"] = "top-k"
    k: PositiveInt = Field(description="labels that keep their probability")

    protection = "heuristic"
    description = "cut to the largest, which guarantees nothing"
    stricter_if_smaller = ("k",)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return probabilities (rows, labels) of which at most ``k`` a row are above 0."""
        if self.k >= probs.shape[1]:
            return probs
        order = np.argsort(-probs, axis=1, kind="stable")[:, : self.k]
        largest = np.zeros_like(probs)
        np.put_along_axis(largest, order, np.take_along_axis(probs, order, axis=1), axis=1)
        renormalized: Float64Array = largest / largest.sum(axis=1, keepdims=True)
        return renormalized


class Rounding(Mechanism):
    """Probabilities in steps of 10^-decimals that add up to one, by largest remainders."""

    name: Literal["rounding"] = "rounding"
    decimals: Annotated[int, Field(ge=1, le=6)] = Field(description="decimal places left")

    protection = "heuristic"
    description = "rounded, which guarantees nothing"
    stricter_if_smaller = ("decimals",)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return rounded probabilities (rows, labels)."""
        steps = 10**self.decimals
        scaled = probs / probs.sum(axis=1, keepdims=True) * steps
        floor = np.floor(scaled)
        missing_steps = np.rint(steps - floor.sum(axis=1)).astype(np.int64)
        rank = np.argsort(np.argsort(floor - scaled, axis=1, kind="stable"), axis=1, kind="stable")
        rounded: Float64Array = (floor + (rank < missing_steps[:, None])) / steps
        return rounded


class Argmax(Mechanism):
    """The most probable label of each row, one-hot."""

    name: Literal["argmax"] = "argmax"

    protection = "heuristic"
    description = "as the most probable label, which guarantees nothing"

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return one-hot rows (rows, labels)."""
        labels: Float64Array = np.eye(probs.shape[1])[probs.argmax(axis=1)]
        return labels
