"""Posterior means of noisy counts."""

import numpy as np
import pytest
import scipy

from fedkd.generators.denoising import denoise_exponential, denoise_word_counts
from fedkd.generators.histograms import project_counts

NUM_CLASSES = 60
SIZES = np.full(NUM_CLASSES, 100.0)


def test_denoising_is_the_posterior_mean():
    grid = np.linspace(0, 60, 600_001)
    for observed, prior_mean in [(-3.0, 1.0), (2.0, 0.1), (20.0, 5.0)]:
        posterior = scipy.stats.norm.pdf(observed, grid, 2) * np.exp(-grid / prior_mean)
        denoised = denoise_exponential(np.array(observed), 2.0, np.array(prior_mean))
        assert denoised == pytest.approx(np.average(grid, weights=posterior), rel=1e-3)


def test_noise_in_a_word_of_all_classes_does_not_become_evidence():
    noisy = 1 + np.random.default_rng(0).normal(0, 3, (NUM_CLASSES, 40))
    projected = project_counts(noisy.T, noisy.sum(axis=0).clip(0)).T
    denoised = denoise_word_counts(noisy, SIZES, 3.0)
    assert denoised.std(axis=0).mean() < 0.6 * projected.std(axis=0).mean()
    np.testing.assert_allclose(denoised.sum(axis=0), noisy.sum(axis=0).clip(0))


def test_rare_word_of_one_client_keeps_its_class():
    """It has only that client's noise, although a total of 25 clients could have far more."""
    exact = np.eye(NUM_CLASSES) * 8
    noisy = exact + np.random.default_rng(0).normal(0, 1, exact.shape)
    denoised = denoise_word_counts(noisy, SIZES, 5.0)
    is_counted = denoised.any(axis=0)
    assert np.median(denoised.diagonal()[is_counted] / denoised.sum(axis=0)[is_counted]) > 0.6


@pytest.mark.parametrize("stddev", [0.0, 1e-6, 3.0, 1e12])
def test_extreme_counts_give_finite_estimates(stddev):
    counts = np.array([[0.0, 1e12, -5, 7], [0, -1e12, -5, 1e12]])
    denoised = denoise_word_counts(counts, np.array([0.0, 1e12]), stddev)
    assert (denoised >= 0).all()
    np.testing.assert_allclose(denoised.sum(axis=0), [0, 0, 0, 1e12 + 7])
