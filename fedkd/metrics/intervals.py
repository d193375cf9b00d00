"""95 % intervals of a measure, and of its difference from a baseline: over seeds and test rows."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from scipy import special

from fedkd.errors import DataError, expected

CONFIDENCE_LEVEL = 0.95
NORMAL_QUANTILE = 1.959963984540054  # of (1 + LEVEL) / 2
# Two figures that differ by less than this share of them differ by rounding.
ROUNDING_TOLERANCE = 1e-12


@dataclass(frozen=True)
class Interval:
    """A mean over seeds with its 95 % Student-t interval, mean ± half width.

    Attributes:
        mean: over the seeds.
        half_width: t₀.₉₇₅(n − 1) · s / √n, with s the standard deviation of the n seeds; None for
            one seed.
        num_seeds: their number n.
        bootstrap_error: half width of the interval for the sampling of the test rows, where it is known.
            Seeds share most test rows, so more seeds make it no smaller.
    """

    mean: float
    half_width: float | None
    num_seeds: int
    bootstrap_error: float | None = None

    @property
    def bounds(self) -> tuple[float, float] | None:
        """The interval's ends, or None for one seed."""
        if self.half_width is None:
            return None
        return self.mean - self.half_width, self.mean + self.half_width


@dataclass(frozen=True)
class PairedDifference:
    """The difference from a baseline, seed by seed.

    Attributes:
        interval: mean difference and its interval, as of a paired t-test.
        num_lower: number of seeds on which the value is below the baseline's.
        num_higher: number of seeds on which it is above.
    """

    interval: Interval
    num_lower: int
    num_higher: int

    @property
    def excludes_zero(self) -> bool:
        """Whether both intervals, over seeds and over test rows, lie on one side of zero.

        Never so for one seed, nor where all differences are equal: a deviation of 0 over few seeds
        tells nothing of how far the next one will deviate.
        """
        half_width = self.interval.half_width or 0.0
        return half_width > 0 and abs(self.interval.mean) > max(
            half_width, self.interval.bootstrap_error or 0.0
        )

    @property
    def p_value(self) -> float:
        """The larger p of the t-test over seeds and of the test rows; 1 without a verdict."""
        mean, seeds = abs(self.interval.mean), self.interval.num_seeds
        if not self.interval.half_width:
            return 1.0
        quantile = special.stdtrit(seeds - 1, (1 + CONFIDENCE_LEVEL) / 2)
        p = 2 * special.stdtr(seeds - 1, -quantile * mean / self.interval.half_width)
        if self.interval.bootstrap_error:
            p = max(p, 2 * special.ndtr(-NORMAL_QUANTILE * mean / self.interval.bootstrap_error))
        return float(p)


def confidence_interval(values: Sequence[float]) -> Interval:
    """Return the mean of one value a seed and its interval; raise :class:`DataError` for none."""
    count = len(values)
    if count == 0:
        raise DataError(expected("seeds", 0, "be at least 1", "`fedkd run` first"))
    mean = math.fsum(values) / count
    if count == 1:
        return Interval(mean, None, 1)
    error = float(np.std(np.asarray(values, np.float64), ddof=1)) / math.sqrt(count)
    return Interval(
        mean, float(special.stdtrit(count - 1, (1 + CONFIDENCE_LEVEL) / 2)) * error, count
    )


def holm_correction(p_values: Sequence[float]) -> list[float]:
    """Return p-values that hold for all comparisons together (Holm, Scand. J. Stat. 6(2), 1979).

    Whoever names the best of N methods has compared N of them: uncorrected, five seeds and twelve
    equal methods give a "gain" in one of eight cases.
    """
    p = np.asarray(p_values, np.float64)
    order = np.argsort(p, kind="stable")
    adjusted = np.empty_like(p)
    adjusted[order] = np.maximum.accumulate(p[order] * np.arange(len(p), 0, -1))
    return [min(1.0, float(p)) for p in adjusted]


def paired_difference(values: Sequence[float], baseline: Sequence[float]) -> PairedDifference:
    """Return how much ``values`` exceed ``baseline``, each with one value for the same seeds."""
    if len(values) != len(baseline):
        raise DataError(
            expected("seeds", (len(values), len(baseline)), "be equally many", "the same seeds")
        )
    differences = [
        0.0 if math.isclose(a, b, rel_tol=ROUNDING_TOLERANCE) else a - b
        for a, b in zip(values, baseline, strict=True)
    ]
    found = confidence_interval(differences)
    rounding = ROUNDING_TOLERANCE * max(map(abs, (*values, *baseline)))
    if found.half_width and max(differences) - min(differences) < rounding:
        found = replace(found, half_width=0.0)
    return PairedDifference(
        found,
        num_lower=sum(d < 0 for d in differences),
        num_higher=sum(d > 0 for d in differences),
    )
