"""Tests for private-to-public density ratios with and without differential privacy."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.privacy.accountant import PrivacyEvent, calibrate_noise, epsilon_rdp
from fedkd.privacy.keystream import NoiseKey
from fedkd.privacy.statistics import (
    LOG_RATIO_NOISE,
    density_ratios,
    statistic_events,
    statistic_noise,
)
from fedkd.scenario.privacy import PrivacyPolicy

STREAM = NoiseKey(0, "a", b"").stream
FOOD = [f"the {dish} was {taste}" for dish in ("soup", "bread", "fish") for taste in "abcdef"]
CARS = [f"this {part} is {state} now" for part in ("wheel", "motor", "door") for state in "abcdef"]


def log_ratios(private: list[str], noise: float | None = None, purpose: str = "") -> np.ndarray:
    return np.log(density_ratios(private, FOOD + CARS, CARS[:3], noise, STREAM(purpose, "")))


def test_density_ratios_are_higher_for_in_domain_texts():
    scores = log_ratios(FOOD)
    assert np.exp(scores[: len(FOOD + CARS)]).mean() == pytest.approx(1)
    assert scores[: len(FOOD)].min() > 0 > scores[len(FOOD) :].max()
    np.testing.assert_allclose(scores[-3:], scores[len(FOOD) :][:3])


def test_density_ratios_are_one_if_public_texts_have_no_words():
    for noise in (None, 4.0):
        ratios = density_ratios(FOOD, ["a b", "😀"], ["c"], noise, STREAM("ratios", "0"))
        assert ratios.tolist() == [1, 1, 1]


def test_removing_one_sample_changes_log_ratios_within_sensitivity_bound():
    noise = 4.0  # Both calls draw the same noise, so it cancels.
    difference = log_ratios(FOOD, noise) - log_ratios(FOOD[1:], noise)
    penalty = noise / LOG_RATIO_NOISE
    assert 0 < np.ptp(difference) <= 2 / penalty  # |Δw·x| ≤ 1/λ, up to a constant shift.


def test_log_density_ratio_noise_has_expected_standard_deviation():
    draws = np.array([log_ratios(FOOD, 4.0, str(n)) for n in range(20)])
    difference = draws[:, 0] - draws[:, len(FOOD)]  # These two texts share no word.
    assert difference.std() == pytest.approx(2**0.5 * LOG_RATIO_NOISE, rel=0.5)


def test_dp_sgd_and_density_ratios_share_one_privacy_budget():
    policy = PrivacyPolicy(epsilon=2.0, mechanism={"name": "dp-sgd"})
    events = statistic_events(policy)
    assert statistic_events(PrivacyPolicy()) == () and statistic_noise(PrivacyPolicy()) is None

    def training(noise: float) -> PrivacyEvent:
        return PrivacyEvent("sampled-gaussian", noise, 100, 0.2)

    noise = calibrate_noise(training, 2.0, 1e-5, events)
    assert 1.98 < epsilon_rdp([training(noise), *events], 1e-5) <= 2
    assert noise < 1.15 * calibrate_noise(training, 2.0, 1e-5)
