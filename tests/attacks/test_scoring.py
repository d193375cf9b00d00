"""Tests of attack metrics: AUC, TPR at low FPR, confidence intervals and epsilon bounds."""

import math

import numpy as np
import pytest
from scipy.stats import binomtest, norm

from fedkd.attacks.scoring import (
    auc,
    auc_interval,
    clopper_pearson,
    epsilon_lower_bound,
    evaluate_attack,
    tpr_at_fpr,
)
from tests.errors import raises

DELTA = 1e-5


def sample_scores(seed: int, n: int, shift: float = 0.0):
    generator = np.random.default_rng(seed)
    return generator.normal(shift, 1, n), generator.normal(0, 1, n)


def test_perfect_attack_has_maximal_auc_tpr_and_epsilon_bound():
    result = evaluate_attack(np.arange(1000.0, 2000), np.arange(1000.0), delta=DELTA, seed=0)
    assert result.auc == result.high == 1
    assert 0.99 < result.low < 1
    level = result.tpr["1pct"]
    assert level.tpr == level.high == 1 and level.low < 1
    # All 500 held-out samples per group are correct, so this is the log-ratio of the CI limits.
    low, _ = clopper_pearson(500, 500)
    assert result.epsilon_lower == pytest.approx(math.log((low[0] - DELTA) / (1 - low[0])))


@pytest.mark.slow
def test_auc_intervals_of_random_membership_inference_have_nominal_coverage():
    covered = sum(
        evaluate_attack(*sample_scores(seed, 200), delta=DELTA, seed=seed).low
        <= 0.5
        <= evaluate_attack(*sample_scores(seed, 200), delta=DELTA, seed=seed).high
        for seed in range(100)
    )
    assert 88 <= covered <= 100
    bounds = [
        epsilon_lower_bound(*sample_scores(seed, 400), delta=DELTA, seed=seed)
        for seed in range(100)
    ]
    assert sum(bound > 0 for bound in bounds) <= 10


def test_tied_attack_scores_count_as_chance():
    assert auc(np.zeros(5), np.zeros(7)) == 0.5
    assert auc(np.array([1.0, 0.0]), np.array([0.0])) == 0.75
    result = evaluate_attack(np.zeros(300), np.zeros(300), delta=DELTA, seed=0)
    assert result.epsilon_lower == 0
    assert result.tpr_at_min_fpr.tpr == 0


def test_auc_is_symmetric_and_invariant_to_monotone_transforms():
    members, nonmembers = sample_scores(0, 300, 0.7)
    assert auc(members, nonmembers) == auc(np.exp(members), np.exp(nonmembers))
    assert auc(members, nonmembers) == pytest.approx(1 - auc(nonmembers, members))
    low, high = auc_interval(0.7, 300, 300)
    other = auc_interval(0.3, 300, 300)
    assert (low, high) == pytest.approx((1 - other[1], 1 - other[0]), abs=2e-3)
    assert np.ptp(auc_interval(0.7, 3000, 3000)) < np.ptp(auc_interval(0.7, 300, 300))


@pytest.mark.parametrize(("hits", "trials"), [(0, 10), (3, 10), (10, 10), (17, 400)])
def test_clopper_pearson_matches_scipy(hits, trials):
    low, high = clopper_pearson(hits, trials)
    exact = binomtest(hits, trials).proportion_ci(0.95, method="exact")
    assert (low[0], high[0]) == pytest.approx((exact.low, exact.high), abs=1e-9)


def test_tpr_is_omitted_if_fpr_allows_fewer_than_three_false_positives():
    result = evaluate_attack(*sample_scores(1, 299), delta=DELTA, seed=0)
    assert result.tpr == {"1pct": None, "0.1pct": None}
    assert result.tpr_at_min_fpr.fpr == pytest.approx(3 / 299)
    values = result.to_dict()
    assert values["tpr_at_1pct"] is None and values["n"] == 299
    assert evaluate_attack(*sample_scores(1, 300), delta=DELTA, seed=0).tpr["1pct"] is not None
    assert evaluate_attack(*sample_scores(1, 3), delta=DELTA, seed=0).tpr_at_min_fpr is None


def test_tpr_at_fpr_threshold_respects_target_fpr():
    members, nonmembers = sample_scores(2, 2000, 1.0)
    level = tpr_at_fpr(members, nonmembers, 0.01)
    threshold = np.sort(nonmembers)[::-1][20]
    assert (nonmembers > threshold).mean() <= 0.01
    assert level.tpr == (members > threshold).mean()
    assert level.low < level.tpr < level.high


@pytest.mark.slow
@pytest.mark.parametrize("epsilon", [0.5, 1.0, 3.0])
def test_epsilon_lower_bound_is_valid_and_tight_for_randomized_response(epsilon):
    """Randomized response on the membership bit is exactly (epsilon, 0)-DP."""
    keep_prob = math.exp(epsilon) / (1 + math.exp(epsilon))
    bounds = {}
    for n in (500, 20_000):
        bounds[n] = [
            epsilon_lower_bound(
                (generator.random(n) < keep_prob).astype(float),
                (generator.random(n) >= keep_prob).astype(float),
                delta=0.0,
                seed=seed,
            )
            for seed in range(60)
            for generator in [np.random.default_rng(seed)]
        ]
    assert sum(bound > epsilon for bound in bounds[500] + bounds[20_000]) <= 12
    assert np.mean(bounds[500]) < np.mean(bounds[20_000])
    assert np.mean(bounds[20_000]) > 0.85 * epsilon


def test_evaluate_attack_rejects_empty_or_non_finite_scores():
    with raises(ValueError, code="no_samples"):
        evaluate_attack(np.empty(0), np.zeros(3), delta=DELTA, seed=0)
    with raises(ValueError, code="non_finite_scores"):
        evaluate_attack(np.array([np.nan]), np.zeros(3), delta=DELTA, seed=0)


def test_tpr_interval_covers_the_true_rate_with_few_false_positives():
    rng = np.random.default_rng(0)
    true_rate = norm.sf(norm.isf(0.01) - 2)
    levels = [tpr_at_fpr(rng.normal(2, 1, 400), rng.normal(0, 1, 400), 0.01) for _ in range(200)]
    assert np.mean([level.low <= true_rate <= level.high for level in levels]) >= 0.95
