"""Tests for privacy accounting and noise calibration."""

import math

import pytest
from dp_accounting import pld
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.optimize import brentq
from scipy.stats import norm

from fedkd.errors import FedkdError
from fedkd.federation.privacy.accountant import (
    PrivacyEvent,
    calibrate_noise,
    compute_epsilon,
)
from tests.errors import raises

DELTA = 1e-5
EVENTS = {
    "gaussian": PrivacyEvent("gaussian", 8.0),
    "laplace": PrivacyEvent("laplace", 10.0),
    "randomized-response": PrivacyEvent("randomized-response", 0.3, labels=4),
    "sampled-gaussian": PrivacyEvent("sampled-gaussian", 2.0, rate=0.1),
}


def repeat(event: PrivacyEvent, count: int) -> PrivacyEvent:
    return PrivacyEvent.from_dict(event.to_dict() | {"count": count})


@pytest.mark.parametrize("name", EVENTS)
def test_epsilon_grows_with_composition(name):
    spent = [compute_epsilon([repeat(EVENTS[name], count)], DELTA) for count in (1, 2, 5, 20, 80)]
    assert spent == sorted(set(spent))


def test_subsampled_training_in_old_ledgers_keeps_its_cost():
    old = PrivacyEvent("sampled-gaussian", 2.0, 100, 0.2)
    assert compute_epsilon([old], DELTA) == pytest.approx(5.5552, abs=1e-4)
    assert compute_epsilon([old, PrivacyEvent("gaussian", 0.5)], DELTA) > exact_gaussian(0.5, DELTA)


@pytest.mark.parametrize("name", EVENTS)
def test_epsilon_is_invariant_to_splitting_a_repeated_event(name):
    whole = compute_epsilon([repeat(EVENTS[name], 12)], DELTA)
    parts = [repeat(EVENTS[name], 5), repeat(EVENTS[name], 7)]
    assert compute_epsilon(parts, DELTA) == pytest.approx(whole, rel=1e-12)


def exact_gaussian(noise: float, delta: float) -> float:
    """Balle and Wang 2018, Theorem 8, solved for epsilon."""

    def gap(epsilon: float) -> float:
        shift = epsilon * noise
        first = norm.cdf(0.5 / noise - shift)
        return first - math.exp(epsilon + norm.logcdf(-0.5 / noise - shift)) - delta

    return float(brentq(gap, 1e-9, 60.0))


@settings(deadline=None, max_examples=15)
@given(st.floats(0.5, 20), st.integers(1, 200))
def test_gaussian_epsilon_matches_closed_form(scale, count):
    event = PrivacyEvent("gaussian", scale * math.sqrt(count), count)
    exact = exact_gaussian(scale, DELTA)
    assert compute_epsilon([event], DELTA) == pytest.approx(exact, rel=1e-6)
    assert compute_epsilon([event], DELTA) >= exact - 1e-9


@pytest.mark.parametrize("epsilon", [0.0005, 0.004, 0.1, 3.0])
def test_privacy_accounting_stays_tight_for_small_epsilon(epsilon):
    """Compare with the analytic Gaussian mechanism."""
    noise = calibrate_noise(lambda noise: PrivacyEvent("gaussian", noise), epsilon, DELTA)
    assert epsilon >= exact_gaussian(noise, DELTA) > 0.999 * epsilon


@pytest.mark.parametrize(("epsilon", "count"), [(0.01, 1500), (0.3, 20), (2.0, 1)])
def test_budget_spent_by_removed_mechanisms_still_counts(epsilon, count):
    """The oracle composes the worst-case ε-DP mechanism optimally."""
    worst_case = pld.privacy_loss_distribution.from_privacy_parameters(
        pld.common.DifferentialPrivacyParameters(epsilon)
    )
    exact = worst_case.self_compose(count).get_epsilon_for_delta(DELTA)
    for stored in (
        {"name": "laplace", "noise": 1 / epsilon},
        {"name": "randomized-response", "noise": epsilon, "labels": 2},
    ):
        spent = compute_epsilon([PrivacyEvent.from_dict(stored | {"count": count})], DELTA)
        assert exact <= spent and (count == 1 or spent < 2 * exact)


@pytest.mark.slow
@pytest.mark.parametrize("epsilon", [0.5, 3.0, 10.0])
@pytest.mark.parametrize("name", ["gaussian", "sampled-gaussian"])
def test_calibrate_noise_spends_just_under_target_epsilon(name, epsilon):
    def make(noise: float) -> PrivacyEvent:
        return PrivacyEvent(name, noise, 100, rate=0.1 if name == "sampled-gaussian" else 0.0)

    noise = calibrate_noise(make, epsilon, DELTA)
    assert 0.98 * epsilon <= compute_epsilon([make(noise)], DELTA) <= epsilon


@pytest.mark.parametrize(
    ("epsilon", "delta"), [(0.0, DELTA), (-1.0, DELTA), (3.0, 0.0), (3.0, 1.0)]
)
def test_calibrate_noise_rejects_invalid_epsilon_or_delta(epsilon, delta):
    with raises(FedkdError, key="epsilon" if epsilon <= 0 else "delta"):
        calibrate_noise(lambda noise: PrivacyEvent("gaussian", noise), epsilon, delta)


def test_composing_different_mechanisms_costs_more_than_either():
    gaussian, response = (
        PrivacyEvent("gaussian", 4.0),
        PrivacyEvent("randomized-response", 0.5, labels=3),
    )
    both = compute_epsilon([gaussian, response], DELTA)
    assert both > max(compute_epsilon([gaussian], DELTA), compute_epsilon([response], DELTA))
    assert compute_epsilon([], DELTA) == 0.0
