"""The discrete Gaussian sampler and its accounting, against exact distributions."""

from functools import reduce

import numpy as np
import pytest
from scipy import stats

from fedkd.errors import PolicyError
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.keystream import NoiseStream
from tests.errors import raises

STREAM = NoiseStream(bytes(32))


def pmf(stddev, radius):
    weights = np.exp(-0.5 * (np.arange(-radius, radius + 1) / stddev) ** 2)
    return weights / weights.sum()


@pytest.mark.parametrize("stddev", [0.7, 4.0, 30.0])
def test_samples_follow_the_exact_distribution(stddev):
    values, radius = STREAM.discrete_gaussian((200_000,), stddev), int(3.5 * stddev)
    counts = np.bincount(values[abs(values) <= radius] + radius)
    assert stats.chisquare(counts, pmf(stddev, radius) * counts.sum()).pvalue > 1e-3


def test_large_noise_is_gaussian_with_uniform_low_bits():
    share = NoiseShare(4.0, 2**14, num_honest=4)
    values = share.add_to(np.full((500, 100), 7), STREAM).ravel()
    assert stats.kstest((values - 7) / 2**15, "norm").pvalue > 1e-3
    assert stats.chisquare(np.bincount(values % 64)).pvalue > 1e-3


def test_accounting_bounds_the_exact_privacy_loss():
    share = NoiseShare(1.4, sensitivity=100, num_honest=4)

    def delta(num_shares, event):
        total = reduce(np.convolve, [pmf(share.stddev, 900)] * num_shares)
        return np.maximum(
            total - np.exp(compute_epsilon([event], 1e-5)) * np.roll(total, 100), 0
        ).sum()

    assert 0.9e-5 < delta(4, share.event) <= 1e-5 < delta(3, share.event)
    assert 0.9e-5 < delta(1, share.event.unmasked) <= 1e-5


def test_range_check_includes_the_noise_of_all_clients():
    share = NoiseShare(4.0, 2**14)
    share.check_range(131_000 * 2**14)
    with raises(PolicyError, code="overflow"):
        share.check_range(131_000 * 2**14, num_clients=10)
