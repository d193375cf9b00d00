"""Posterior means of non-negative values that were released with Gaussian noise."""

import itertools
import math

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array

MIN_STDDEV = 1e-9
NUM_DENSITIES = 7  # candidates for the fraction of classes that use a word
NOISE_FRACTIONS = 2.0 ** -np.arange(0, 4, 0.5)  # candidates for a word's part of the full noise


def denoise_exponential(
    observed: Float64Array, stddev: float, prior_means: Float64Array
) -> Float64Array:
    """Return the posterior means of values with an exponential prior.

    The posterior is a normal distribution that is truncated at zero.

    Args:
        observed: The values plus noise, of any shape.
        stddev: Standard deviation of the noise.
        prior_means: Positive means, with the shape of ``observed``.

    Example:
        >>> denoise_exponential(np.array([-1.0, 20.0]), 1.0, np.array([5.0, 5.0])).round(1)
        array([ 0.5, 19.8])
    """
    if stddev < MIN_STDDEV:
        return observed.clip(0)
    return stddev * positive_mean(observed / stddev - stddev / prior_means)


def positive_mean(centers: Float64Array) -> Float64Array:
    """Return the means of unit normal distributions with these centers, truncated at zero."""
    scores = centers.clip(-1e4)
    mills_ratios = math.sqrt(2 / math.pi) / scipy.special.erfcx(-scores / math.sqrt(2))
    return np.asarray((scores + mills_ratios).clip(0))


def denoise_word_counts(counts: Float64Array, sizes: Float64Array, stddev: float) -> Float64Array:
    """Estimate how the uses of each word are split among the classes.

    A count is either zero or exponential (a spike-and-slab prior; Johnstone and Silverman, 2004).
    Each word has its own fraction of nonzero counts, and its own noise, since only the clients
    that use it add any. Both are averaged over a grid, weighted by their likelihood. A word that
    all classes use thus gets even counts, where a threshold would turn its noise into evidence.

    Args:
        counts: Noisy counts, shape (num_classes, num_words).
        sizes: Class sizes, shape (num_classes,).
        stddev: The largest standard deviation that the noise of a count can have.

    Returns:
        Non-negative counts of the same shape. Each word keeps its total, unless that is negative.

    Example:
        >>> counts = np.array([[30.0, 3.0], [1.0, 1.0], [-1.0, 2.0]])
        >>> denoise_word_counts(counts, np.full(3, 50.0), stddev=3.0).round()
        array([[30.,  3.],
               [ 0.,  1.],
               [ 0.,  2.]])
    """
    totals = counts.sum(axis=0).clip(0)
    estimates = counts.clip(0)
    if stddev >= MIN_STDDEV:
        even = np.outer((sizes + 1) / (sizes + 1).sum(), totals.clip(1))
        densities = np.geomspace(1 / (len(sizes) + 1), 0.99, NUM_DENSITIES)
        log_evidence = np.full(len(totals), -np.inf)
        for fraction, density in itertools.product(NOISE_FRACTIONS, densities):
            log_likelihood, means = _spike_and_slab(counts, fraction * stddev, even, density)
            log_evidence = np.logaddexp(log_evidence, log_likelihood)
            estimates += np.exp(log_likelihood - log_evidence) * (means - estimates)
    return np.asarray(estimates * totals / estimates.sum(axis=0).clip(MIN_STDDEV))


def _spike_and_slab(
    counts: Float64Array, stddev: float, prior_means: Float64Array, density: float
) -> tuple[Float64Array, Float64Array]:
    """Return each column's log likelihood, and the posterior means of the counts."""
    slab_means = prior_means / density
    scores = counts / stddev
    rates = stddev / slab_means
    log_tails = scipy.special.log_ndtr(scores - rates)
    slab = np.log(density / slab_means) + rates * (rates / 2 - scores) + log_tails
    spike = math.log((1 - density) / (stddev * math.sqrt(2 * math.pi))) - scores**2 / 2
    either = np.logaddexp(slab, spike)
    means = np.exp(slab - either) * denoise_exponential(counts, stddev, slab_means)
    return either.sum(axis=0), means
