"""Standard deviations, confidence intervals and paired significance tests across seeds."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import scipy

CONFIDENCE_LEVEL = 0.95
NORMAL_QUANTILE = 1.959963984540054  # at (1 + CONFIDENCE_LEVEL) / 2
ROUNDING_TOLERANCE = 1e-12  # smaller relative differences are treated as ties


@dataclass(frozen=True)
class Interval:
    """A mean across seeds with its 95% Student's t confidence interval.

    Attributes:
        mean: Mean across seeds.
        half_width: t₀.₉₇₅(n − 1) · s / √n for the sample standard deviation s, or None if n is 1.
        num_seeds: Number of seeds, n.
        bootstrap_error: Half-width of the test-set confidence interval, if known. More seeds do
            not reduce it, because they share most test samples.
        std: The sample standard deviation s, or None if n is 1. It is also None if ``half_width``
            comes from resampling the test set instead, as for the gain of a site.
    """

    mean: float
    half_width: float | None
    num_seeds: int
    bootstrap_error: float | None = None
    std: float | None = None

    @property
    def error_bar(self) -> float | None:
        """What tables and charts show as ±: any standard deviation, or else the half-width.

        A t interval over two or three seeds is too wide to read, as in "0.59 ± 1.12". It still
        decides whether a difference is significant.
        """
        return self.half_width if self.std is None else self.std

    @property
    def bounds(self) -> tuple[float, float] | None:
        """The lower and upper bounds, or None for a single seed."""
        if self.half_width is None:
            return None
        return self.mean - self.half_width, self.mean + self.half_width


@dataclass(frozen=True)
class PairedDifference:
    """The difference between a metric and a baseline, paired by seed.

    Attributes:
        interval: Mean difference and its paired t-test confidence interval.
        num_lower: Number of seeds for which the metric is below the baseline.
        num_higher: Number of seeds for which the metric is above the baseline.
    """

    interval: Interval
    num_lower: int
    num_higher: int

    @property
    def excludes_zero(self) -> bool:
        """Whether both the across-seed and the test-set confidence intervals exclude zero.

        False for a single seed or identical differences, which give no usable variance estimate.
        """
        half_width = self.interval.half_width or 0.0
        return half_width > 0 and abs(self.interval.mean) > max(
            half_width, self.interval.bootstrap_error or 0.0
        )


def confidence_interval(values: Sequence[float]) -> Interval:
    """Compute the mean, standard deviation and 95% confidence interval of one value per seed."""
    count = len(values)
    mean = math.fsum(values) / count
    if count == 1:
        return Interval(mean, None, 1)
    std = float(np.std(np.asarray(values, np.float64), ddof=1))
    quantile = float(scipy.special.stdtrit(count - 1, (1 + CONFIDENCE_LEVEL) / 2))
    return Interval(mean, quantile * (std / math.sqrt(count)), count, std=std)


def paired_difference(values: Sequence[float], baseline: Sequence[float]) -> PairedDifference:
    """Compute the paired difference ``values - baseline``, given one value of each per seed."""
    differences = [
        0.0 if math.isclose(a, b, rel_tol=ROUNDING_TOLERANCE) else a - b
        for a, b in zip(values, baseline, strict=True)
    ]
    interval = confidence_interval(differences)
    rounding = ROUNDING_TOLERANCE * max(map(abs, (*values, *baseline)))
    if interval.half_width and max(differences) - min(differences) < rounding:
        interval = replace(interval, half_width=0.0, std=0.0)
    return PairedDifference(
        interval,
        num_lower=sum(d < 0 for d in differences),
        num_higher=sum(d > 0 for d in differences),
    )
