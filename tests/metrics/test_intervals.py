"""Confidence intervals and paired tests over seeds, compared with SciPy."""

from dataclasses import replace

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from scipy import stats

from fedkd.metrics.intervals import confidence_interval, paired_difference

numbers = st.floats(-10, 10).map(lambda x: round(x, 3))


@given(st.lists(numbers, min_size=2, max_size=12, unique=True))
def test_confidence_interval_matches_scipy(values: list[float]) -> None:
    low, high = stats.t.interval(
        0.95, len(values) - 1, loc=sum(values) / len(values), scale=stats.sem(values)
    )
    assert confidence_interval(values).bounds == pytest.approx((low, high))
    assert confidence_interval(values).num_seeds == len(values)


@pytest.mark.slow
@given(st.lists(st.tuples(numbers, numbers), min_size=3, max_size=10, unique_by=lambda p: p))
def test_paired_difference_matches_paired_t_test(
    pairs: list[tuple[float, float]],
) -> None:
    a, b = [p[0] for p in pairs], [p[1] for p in pairs]
    differences = [x - y for x, y in pairs]
    assume(max(differences) - min(differences) > 1e-6)
    p = stats.ttest_rel(a, b).pvalue
    assume(abs(p - 0.05) > 1e-9)
    assert paired_difference(a, b).excludes_zero == (p < 0.05)


def test_difference_within_bootstrap_error_is_not_significant() -> None:
    significant = paired_difference([0.3, 0.32, 0.31], [0.1, 0.1, 0.1])
    assert significant.excludes_zero
    noisy = replace(significant, interval=replace(significant.interval, bootstrap_error=0.3))
    assert not noisy.excludes_zero


@given(st.lists(st.tuples(numbers, numbers), min_size=1, max_size=10))
def test_paired_difference_is_antisymmetric(pairs: list[tuple[float, float]]) -> None:
    a, b = [p[0] for p in pairs], [p[1] for p in pairs]
    forward, backward = paired_difference(a, b), paired_difference(b, a)
    assert forward.interval.mean == pytest.approx(-backward.interval.mean)
    assert (forward.num_lower, forward.num_higher) == (backward.num_higher, backward.num_lower)


def test_single_seed_has_no_interval_and_is_not_significant() -> None:
    assert confidence_interval([0.5]).half_width is None
    assert confidence_interval([0.5]).bounds is None
    assert not paired_difference([0.9], [0.1]).excludes_zero


@pytest.mark.parametrize(
    ("values", "baseline", "higher"),
    [
        ([1.5, 2.5], [1.0, 2.0], 2),
        ([0.3, 0.7, 0.9], [0.2, 0.6, 0.8], 3),  # differences of .1 that differ by 1e-17
        ([0.1 + 0.2, 0.5], [0.3, 0.5], 0),  # a difference of 5.6e-17
        ([600.1 + 600.2, 7.0], [1200.3, 7.0], 0),
        ([0.0, 0.0], [0.0, 0.0], 0),
    ],
)
def test_zero_variance_differences_are_not_significant(
    values: list[float], baseline: list[float], higher: int
) -> None:
    difference = paired_difference(values, baseline)
    assert difference.interval.half_width == 0
    assert not difference.excludes_zero
    assert (difference.num_lower, difference.num_higher) == (0, higher)
    assert not paired_difference(baseline, values).excludes_zero
