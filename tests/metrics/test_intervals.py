"""Intervals over seeds against scipy."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from scipy import stats

from fedkd.errors import DataError
from fedkd.metrics.intervals import confidence_interval, holm_correction, paired_difference

numbers = st.floats(-10, 10).map(lambda x: round(x, 3))


@given(st.lists(numbers, min_size=2, max_size=12, unique=True))
def test_interval_is_scipys(values: list[float]) -> None:
    low, high = stats.t.interval(
        0.95, len(values) - 1, loc=sum(values) / len(values), scale=stats.sem(values)
    )
    assert confidence_interval(values).bounds == pytest.approx((low, high))
    assert confidence_interval(values).num_seeds == len(values)


@given(st.lists(st.tuples(numbers, numbers), min_size=3, max_size=10, unique_by=lambda p: p))
def test_paired_interval_excludes_zero_where_the_t_test_rejects(
    pairs: list[tuple[float, float]],
) -> None:
    a, b = [p[0] for p in pairs], [p[1] for p in pairs]
    differences = [x - y for x, y in pairs]
    assume(max(differences) - min(differences) > 1e-6)
    p = stats.ttest_rel(a, b).pvalue
    assume(abs(p - 0.05) > 1e-9)
    assert paired_difference(a, b).excludes_zero == (p < 0.05)
    assert paired_difference(a, b).p_value == pytest.approx(p, abs=1e-9)


def test_a_difference_within_the_sampling_of_test_rows_gives_no_verdict() -> None:
    clear = paired_difference([0.3, 0.32, 0.31], [0.1, 0.1, 0.1])
    assert clear.excludes_zero and clear.p_value < 0.01
    unsure = replace(clear, interval=replace(clear.interval, bootstrap_error=0.3))
    assert not unsure.excludes_zero and unsure.p_value > 0.05


def test_holm_steps_down_from_the_smallest() -> None:
    assert holm_correction([0.01, 0.04, 0.03]) == pytest.approx([0.03, 0.06, 0.06])
    assert holm_correction([0.9, 0.8]) == [1.0, 1.0]
    assert holm_correction([]) == []


def test_the_best_of_many_equal_methods_seldom_gains_once_corrected() -> None:
    draw, trials = np.random.default_rng(0), 400
    claims = {"plain": 0, "holm": 0}
    for gains in draw.normal(size=(trials, 12, 5)):
        p = stats.ttest_1samp(gains, 0, axis=1).pvalue
        best = gains.mean(axis=1).argmax()
        claims["plain"] += p[best] < 0.05
        claims["holm"] += holm_correction(p)[best] < 0.05
    assert claims["plain"] > 0.1 * trials
    assert claims["holm"] <= 0.05 * trials


@given(st.lists(st.tuples(numbers, numbers), min_size=1, max_size=10))
def test_swapping_the_sides_of_a_pair_swaps_the_answer(pairs: list[tuple[float, float]]) -> None:
    a, b = [p[0] for p in pairs], [p[1] for p in pairs]
    one_way, back = paired_difference(a, b), paired_difference(b, a)
    assert one_way.interval.mean == pytest.approx(-back.interval.mean)
    assert (one_way.num_lower, one_way.num_higher) == (back.num_higher, back.num_lower)


def test_one_seed_has_no_interval_and_excludes_nothing() -> None:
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
def test_differences_that_are_equal_but_for_rounding_give_no_verdict(
    values: list[float], baseline: list[float], higher: int
) -> None:
    difference = paired_difference(values, baseline)
    assert difference.interval.half_width == 0
    assert not difference.excludes_zero
    assert (difference.num_lower, difference.num_higher) == (0, higher)
    assert not paired_difference(baseline, values).excludes_zero


def test_no_seed_is_refused() -> None:
    with pytest.raises(DataError, match="seeds=0"):
        confidence_interval([])
