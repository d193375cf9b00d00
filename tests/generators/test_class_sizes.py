"""The posterior of class sizes under DP noise."""

import numpy as np
import pytest

from fedkd.generators import SENSITIVITY
from fedkd.generators.class_sizes import ClassSizes
from fedkd.generators.prototypes import ClassSumKind, estimate_prior


@pytest.mark.parametrize("declared", [10, 10_000, 10**9])
def test_rare_class_that_stands_out_keeps_its_size_whatever_total_is_declared(declared):
    sizes = ClassSizes.estimate(np.array([9950.0, 50]), 10, declared)
    assert sizes.means == pytest.approx([9950, 50], abs=0.5)
    assert not sizes.warnings(["well", "ill"])


def test_prototypes_keep_a_rate_of_half_a_percent():
    labels = (np.arange(2000) < 10) * 1
    sums = ClassSumKind(2, 1).compute(np.ones((2000, 1)), labels, None)["sums"]
    assert estimate_prior(sums, 0.1 * SENSITIVITY)[0] == pytest.approx([0.995, 0.005])


def test_overwhelming_noise_leaves_even_sizes():
    sizes = ClassSizes.estimate(np.array([1500.0, -800]), 1000, 40)
    assert sizes.means == pytest.approx([20, 20], abs=1)


def test_many_balanced_classes_share_their_evidence():
    counts = np.random.default_rng(0).normal(100, 60, 77)
    assert np.abs(ClassSizes.estimate(counts, 60, 7700).means - 100).max() < 20


def test_drowned_classes_do_not_vanish_and_are_named_the_rarest_first():
    sizes = ClassSizes.estimate(np.array([60.0, 2000, -50]), 40, 2100)
    assert sizes.means.min() > 5
    (notice,) = sizes.warnings(["rare", "usual", "rarest"])
    assert (notice.code, notice.details["classes"]) == ("unreliable_risks", ["rarest", "rare"])


@pytest.mark.parametrize("stddev", [0, 1e-9, 1, 1e15])
@pytest.mark.parametrize("counts", [[0, 0], [-1e18, -1e18], [1e18, -1e18]])
def test_any_counts_give_valid_sizes(counts, stddev):
    means = ClassSizes.estimate(np.array(counts, float), stddev, 0).means
    assert np.isfinite(means).all() and means.min() >= 0
