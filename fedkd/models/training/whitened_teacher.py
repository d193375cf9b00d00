"""The schedule of an anchored teacher that takes :mod:`~fedkd.models.training.whitened` steps.

A small client's optimum is at a distance from the student that is in proportion to its share of
the samples. All steps are about equally long, so it takes proportionally fewer, and below a
minimum, shorter ones. Splitting the same rows among more clients thus adds few steps.
"""

import math
from dataclasses import dataclass
from typing import Self

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.models.base import Classifier
from fedkd.models.featurized import ModelInputs
from fedkd.models.training.whitened import PACE, RIDGE, WhitenedSGD

FULL_STEPS = 40  # of a client with ``FULL_SHARE`` or more
FULL_SHARE = 0.1
MIN_STEPS = 4
WHITENED_WARMUP_STEPS = 2
LEARNING_RATE = 0.02
QUERIES_PER_STEP = 192
SAMPLES_PER_STEP = 64


@dataclass(frozen=True)
class WhitenedSchedule:
    """The steps of one teacher in one round.

    Attributes:
        num_steps: Their number.
        growth: The factor by which a large client's batches grow, so that it reads all samples.
        learning_rate: The peak learning rate.

    Example:
        >>> WhitenedSchedule.of(num_samples=32, share=0.02)
        WhitenedSchedule(num_steps=8, growth=1, learning_rate=0.02)
        >>> WhitenedSchedule.of(num_samples=19_200, share=0.5)
        WhitenedSchedule(num_steps=100, growth=3, learning_rate=0.02)
    """

    num_steps: int
    growth: int
    learning_rate: float

    @classmethod
    def of(cls, num_samples: int, share: float) -> Self:
        """Plan the steps of a client with this many samples, which are this fraction of all."""
        needed = FULL_STEPS * min(share / FULL_SHARE, 1)
        min_steps = max(round(needed), MIN_STEPS)
        epoch_steps = math.ceil(num_samples / SAMPLES_PER_STEP)
        growth = min(max(epoch_steps // min_steps, 1), PACE)
        num_steps = max(math.ceil(epoch_steps / growth), min_steps)
        return cls(num_steps, growth, LEARNING_RATE * min(needed / MIN_STEPS, 1))

    def batches(
        self, queries: Int64Array, private: Int64Array, rng: np.random.Generator
    ) -> list[Int64Array]:
        """Return each step's indices: some of ``queries``, and then some of ``private``.

        The samples take turns, since so few steps could not average out the noise of resampling.
        """
        columns = [
            np.resize(rng.permutation(rows), (self.num_steps, self.growth * size))
            for rows, size in ((queries, QUERIES_PER_STEP), (private, SAMPLES_PER_STEP))
        ]
        return list(np.hstack(columns))

    def optimizer(self, model: Classifier, inputs: ModelInputs, drawn: Int64Array) -> WhitenedSGD:
        """Return the optimizer for batches that consist of the ``drawn`` samples.

        A rare input moves in proportion to the steps, divided by the ridge. With fewer steps, a
        smaller ridge therefore lets it get as far.
        """
        ridge = RIDGE * min(self.num_steps / FULL_STEPS, 1)
        return WhitenedSGD(model, inputs, drawn, learning_rate=self.learning_rate, ridge=ridge)
