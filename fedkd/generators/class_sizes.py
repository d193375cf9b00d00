"""Estimate the class sizes from counts with DP noise, and say if that noise drowns a class."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.generators.denoising import MIN_STDDEV, denoise_exponential, positive_mean

# The standard deviations of nearly balanced class sizes, relative to their mean.
BALANCED_SPREADS = (0.125, 0.25, 0.5)
# A difference of this many standard deviations stands out from the noise.
NUM_DEVIATIONS = 3
_MIN_MEAN_SIZE = 1e-3  # in standard deviations of the noise


@dataclass(frozen=True)
class ClassSizes:
    """The posterior of the class sizes.

    Attributes:
        means: The posterior means, shape (num_classes,).
        stddev: The standard deviation of the noise in each count.
    """

    means: Float64Array
    stddev: float

    @classmethod
    def estimate(cls, counts: Float64Array, stddev: float, num_samples: float) -> Self:
        """Denoise the counts. No class vanishes, and one that stands out keeps its size.

        With probability ½, the prior has exponential sizes, which make all class frequencies
        equally likely. Otherwise, it has nearly balanced ones. The counts decide between the two,
        so many balanced classes share their evidence, and a rare class is not inflated.

        Args:
            counts: The class sizes plus Gaussian noise, shape (num_classes,).
            stddev: The standard deviation of that noise.
            num_samples: The total that the clients declare. It may be a guess, or count records
                where the counts are of people, so it only applies as far as the counts agree.

        Example:
            >>> ClassSizes.estimate(np.array([9950.0, 50, -5]), 10, 10_000).means.round().tolist()
            [9950.0, 50.0, 6.0]
        """
        if stddev < MIN_STDDEV:
            return cls(counts.clip(0), stddev)
        scores = counts / stddev  # From here on, the noise has a variance of 1.
        slack = NUM_DEVIATIONS * math.sqrt(len(scores))
        total = np.clip(num_samples / stddev, scores.sum() - slack, scores.sum() + slack)
        even = max(float(total) / len(scores), _MIN_MEAN_SIZE)

        rate = 1 / even
        likelihoods = math.log(rate) + rate * (rate / 2 - scores)
        log_evidence = [np.sum(likelihoods + scipy.special.log_ndtr(scores - rate))]
        means = [denoise_exponential(scores, 1, np.full(len(scores), even))]
        for spread in BALANCED_SPREADS:
            variance = (spread * even) ** 2 + 1
            likelihoods = -((scores - even) ** 2 / variance + math.log(2 * math.pi * variance)) / 2
            log_evidence.append(likelihoods.sum() - math.log(len(BALANCED_SPREADS)))
            reliability = (spread * even) ** 2 / variance
            error = math.sqrt(reliability)
            means.append(error * positive_mean((even + reliability * (scores - even)) / error))
        return cls(stddev * scipy.special.softmax(log_evidence) @ np.array(means), stddev)

    def warnings(self, class_names: Sequence[str]) -> list[Notice]:
        """Warn of the classes whose size does not stand out from the noise, the rarest first."""
        order = np.argsort(self.means, kind="stable").tolist()
        drowned = [class_names[i] for i in order if self.means[i] < NUM_DEVIATIONS * self.stddev]
        if not drowned:
            return []
        text = (
            "The predicted risks of these classes are unreliable, and may be several times too "
            f"high or too low: {format_truncated(drowned)}. They drown in the DP noise, which is "
            f"±{self.stddev:,.0f} samples in a class size. More samples would help."
        )
        return [Notice(text, code="unreliable_risks", classes=drowned)]
