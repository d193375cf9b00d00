"""Clipping of unmasked statistics to what a client's number of samples allows.

Every limit holds for any real data, so an honest client keeps its weight however unusual it is.
Comparing clients with the median one would catch more lies, but also a site with a compact class.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.generators.base import SENSITIVITY, GeneratorKind, Totals
from fedkd.generators.perturbation import COUNT_NOISE

SIZE_TOLERANCE = 1.1  # Declared sizes may be rounded.
FALSE_ALARM_RATE = 1e-6  # of each check, due to an honest client's noise


def clipping_weights(
    kind: GeneratorKind,
    statistics: Sequence[Mapping[str, AnyArray]],
    sizes: Sequence[int] | None = None,
    stddevs: Sequence[float] | None = None,
) -> Float64Array:
    """Return the factor by which to scale each client's statistics before summing them.

    It is 1 unless a client has negative counts, more samples than it declared, or sums that so many
    samples cannot give. A dishonest client can then do about as much as with wrong samples.

    Args:
        kind: The kind that computed the statistics.
        statistics: Each client's untrusted but finite arrays, with the shapes of ``kind.shapes``.
        sizes: The number of samples that each client declared. By default, its statistics say.
        stddevs: The DP noise that each client reports in each value. By default, there is none.
            Clients with more than the median are scaled down, so that they cannot drown the rest.

    Returns:
        Factors from 0 to 1, shape (num_clients,).

    Example:
        >>> from fedkd.generators import EmbeddingKind
        >>> kind, labels = EmbeddingKind(num_classes=1, dim=400), np.zeros(5000, int)
        >>> honest = kind.compute(np.ones((5000, 400)), labels)
        >>> clipping_weights(kind, [honest, {n: -a for n, a in honest.items()}]).round(2)
        array([1., 0.])
    """
    reported = np.zeros(len(statistics)) if stddevs is None else np.array(stddevs, np.float64)
    accepted = reported.clip(max=np.median(reported) or SENSITIVITY)
    weights = []
    for index, own in enumerate(statistics):
        arrays = {name: np.asarray(own[name], np.float64) for name in kind.shapes}
        size = None if sizes is None else sizes[index]
        weights.append(_clip(kind, arrays, size, float(accepted[index])))
    return np.minimum(weights, _shrink(reported, accepted))


def _clip(kind: GeneratorKind, arrays: Totals, size: float | None, dp_stddev: float) -> float:
    """Return a factor that brings one client's arrays within all limits."""
    stddev = dp_stddev or kind.perturbation_stddev
    size_noise = math.hypot(stddev * np.linalg.norm(kind.size_weights), COUNT_NOISE)
    margin = _max_deviation(kind.num_classes) * size_noise
    counts = arrays[kind.class_array] @ kind.size_weights
    total = max(float(counts.sum()), 0)
    max_total = SIZE_TOLERANCE * (total if size is None else size)
    max_total += margin * math.sqrt(kind.num_classes)
    num_values = sum(array.size for array in arrays.values())
    # Without DP, a class's noisy size moves each of its counts about as much as their own noise.
    max_mismatch = _max_deviation(num_values) * (dp_stddev or 2 * stddev)
    factors: list[Any] = [
        _shrink(total, max_total),
        _shrink(-counts.min(), margin),
        _shrink(kind.mismatch(arrays), max_mismatch),
    ]
    for name, array in arrays.items():
        is_by_class = name == kind.class_array
        rows = array if is_by_class else array.reshape(1, -1)
        max_sizes = counts.clip(0) + margin if is_by_class else max_total
        signal = max_sizes * kind.sample_norms[name]
        # Noise in many values is nearly orthogonal to the signal.
        noise = dp_stddev or kind.max_perturbation_stddev(name)
        limits = np.hypot(signal, noise * math.sqrt(rows.shape[1]))
        limits += _max_deviation(len(rows)) * noise
        factors.append(_shrink(np.linalg.norm(rows, axis=1), limits).min())
    # The noise margins are for honest clients. One that exceeds them should not get their use.
    return float(np.min(factors)) ** 2


def _max_deviation(num_values: int) -> float:
    """Return the number of standard deviations that normal noise stays within in all values."""
    return float(-scipy.special.ndtri(FALSE_ALARM_RATE / num_values))


def _shrink(values: Float64Array | float, limits: Float64Array | float) -> Float64Array:
    """Return the factors that bring values down to their limits, which are not negative."""
    return np.where(values > limits, limits / np.maximum(values, 1e-100), 1.0)
