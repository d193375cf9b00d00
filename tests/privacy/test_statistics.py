"""Statistics of private rows: exact without a mechanism, and within the budget under one."""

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


def test_rows_of_the_own_domain_are_likelier():
    own = log_ratios(FOOD)
    assert np.exp(own[: len(FOOD + CARS)]).mean() == pytest.approx(1)
    assert own[: len(FOOD)].min() > 0 > own[len(FOOD) :].max()
    np.testing.assert_allclose(own[-3:], own[len(FOOD) :][:3])


def test_public_texts_without_a_word_are_as_likely_everywhere():
    for noise in (None, 4.0):
        ratios = density_ratios(FOOD, ["a b", "😀"], ["c"], noise, STREAM("ratios", "0"))
        assert ratios.tolist() == [1, 1, 1]


def test_one_private_row_moves_them_by_no_more_than_the_proof_says():
    noise = 4.0  # the same for both, so that it drops out of the difference
    difference = log_ratios(FOOD, noise) - log_ratios(FOOD[1:], noise)
    penalty = noise / LOG_RATIO_NOISE
    assert 0 < np.ptp(difference) <= 2 / penalty  # |Δw·x| ≤ 1/λ; the mean ratio moves them alike


def test_noise_moves_them_as_much_as_it_says():
    draws = np.array([log_ratios(FOOD, 4.0, str(n)) for n in range(20)])
    between = draws[:, 0] - draws[:, len(FOOD)]  # of texts without a common word
    assert between.std() == pytest.approx(2**0.5 * LOG_RATIO_NOISE, rel=0.5)


def test_training_and_statistics_share_one_budget():
    policy = PrivacyPolicy(epsilon=2.0, mechanism={"name": "dp-sgd"})
    events = statistic_events(policy)
    assert statistic_events(PrivacyPolicy()) == () and statistic_noise(PrivacyPolicy()) is None

    def training(noise: float) -> PrivacyEvent:
        return PrivacyEvent("sampled-gaussian", noise, 100, 0.2)

    noise = calibrate_noise(training, 2.0, 1e-5, events)
    assert 1.98 < epsilon_rdp([training(noise), *events], 1e-5) <= 2
    assert noise < 1.15 * calibrate_noise(training, 2.0, 1e-5)
