"""The noise in the class frequencies that clients report."""

import numpy as np
import pytest

from fedkd.generators.perturbation import (
    COUNT_NOISE,
    Perturbation,
    noisy_frequencies,
    typical_rows_per_person,
)

SOURCES = [Perturbation(str(index).encode()) for index in range(2000)]


def reported_counts(counts, rows_per_person=1.0):
    """Return the server's estimates from the frequencies and the exact size, for many keys."""
    frequencies = [noisy_frequencies(np.array(counts), s, rows_per_person) for s in SOURCES]
    return np.array(frequencies) * sum(counts)


@pytest.mark.slow
@pytest.mark.parametrize("counts", [[164, 3], [1, 9], [1, 1], [0, 40, 1, 0, 7], [10] * 20, [0, 5]])
def test_frequencies_are_an_unbiased_distribution_over_the_present_classes(counts):
    reported = reported_counts(counts)
    assert (reported >= 0).all() and not reported[:, np.equal(counts, 0)].any()
    np.testing.assert_allclose(reported.sum(axis=1), sum(counts))
    np.testing.assert_allclose(reported.mean(axis=0), counts, atol=0.15)


@pytest.mark.slow
@pytest.mark.parametrize("counts", [[164, 3], [1, 50], [3, 3, 3, 500]])
def test_exact_size_leaves_the_full_noise_in_a_small_class(counts):
    stddevs = reported_counts(counts).std(axis=0)[np.less(counts, 5)]
    np.testing.assert_allclose(stddevs, COUNT_NOISE, rtol=0.15)


def test_noise_counts_people_with_many_rows():
    labels = np.repeat([0, 1], [500, 30])
    groups = [*map(str, range(500)), *["ann", "bob", "cy"] * 10]
    reported = reported_counts([500, 30], typical_rows_per_person(labels, groups, 2))
    assert reported[:, 1].std() == pytest.approx(10 * COUNT_NOISE, rel=0.15)


def test_reordered_or_added_classes_get_no_second_noise_draw():
    first = noisy_frequencies(np.array([50, 3, 9]), SOURCES[0])
    second = noisy_frequencies(np.array([9, 0, 50, 3]), SOURCES[0])
    np.testing.assert_array_equal(first, second[[2, 3, 0]])
