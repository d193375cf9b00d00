"""The declaration of private votes, and what the server estimates from them."""

from dataclasses import replace

import dp_accounting
import numpy as np
import pytest
import scipy.linalg
import scipy.optimize
from scipy.special import softmax

from fedkd.algorithms import Facts, Input
from fedkd.algorithms.votes import PrivateVotes
from fedkd.errors import ScenarioError
from fedkd.federation.schedule import Schedule
from fedkd.votes.descent import Descent, Regression, clipping_bias
from tests.errors import raises

FACTS = Facts(num_classes=3, num_queries=39)
STEP = next(PrivateVotes().schedule(FACTS))


@pytest.mark.parametrize(
    ("step", "facts"),
    [
        (replace(STEP, compute=dict), FACTS),
        (replace(STEP, inputs={}), FACTS),
        (STEP, replace(FACTS, num_queries=38)),
        (STEP, replace(FACTS, num_classes=2)),
        (
            replace(STEP, inputs={**STEP.inputs, "columns": Input("c", 1, {"weights": (2,)})}),
            FACTS,
        ),
    ],
)
def test_votes_need_matching_scores_and_queries_and_take_no_function(step, facts):
    with raises(ScenarioError, code="invalid_schedule"):
        Schedule.of([step], facts)


@pytest.mark.parametrize(
    ("ratio", "written", "expected"),
    [(3, None, 5), (900, None, 15), (1e9, None, 30), (None, None, 30), (1e9, 5, 5), (3, 40, 40)],
)
def test_any_number_of_rounds_composes_to_the_same_epsilon(ratio, written, expected):
    schedule = PrivateVotes(rounds=written).checked_schedule(replace(FACTS, signal_to_noise=ratio))
    assert len(schedule) == expected
    noise = dp_accounting.get_sigma_gaussian(1.0, 1e-5)
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for share in (schedule.statistics_share, *map(schedule.budget_share, schedule)):
        accountant.compose(dp_accounting.GaussianDpEvent(noise / share**0.5))
    assert accountant.get_epsilon(1e-5) == pytest.approx(1, rel=2e-3)


def test_descent_takes_the_same_steps_after_a_rotation_of_its_features():
    rng = np.random.default_rng(0)
    features = np.insert(rng.normal(size=(500, 3)), 0, 0.3, axis=1)
    rotation = scipy.linalg.block_diag(1, np.linalg.qr(rng.normal(size=(3, 3)))[0])
    plain, rotated = (Descent(np.zeros((4, 2)), features[:0], np.zeros(2), 5) for _ in range(2))
    first, second = rng.normal(0, 50, (2, 4, 2))
    plain = plain.step(first, 1, 100)
    plain = plain.step(second, 1, 100)
    rotated = rotated.step(first, 1, 100)
    rotated = rotated.change_features(Regression.on(features), Regression.on(features @ rotation))
    rotated = rotated.step(rotation.T @ second, 1, 100)
    assert rotation @ rotated.coefficients == pytest.approx(plain.coefficients, abs=0.01)


def descend(scale, shift, stddev):
    """Start from a distorted truth, and return the last model's probabilities and the labels."""
    rng = np.random.default_rng(0)
    features = np.insert(0.5 * rng.normal(size=(10_000, 3)), 0, 0.3, axis=1)
    queries, records = np.split(features, [2000])
    truth = np.vstack([[0, 0, -4 / 0.3], 4 * np.eye(3)])
    labels = (records @ truth + rng.gumbel(size=(8000, 3))).argmax(axis=1)
    start = scale * truth
    start[0, 2] += shift / 0.3
    descent = Descent(start, queries, np.log(np.bincount(labels) / 8000), 5)
    for _ in range(5):
        residuals = np.eye(3)[labels] - softmax(records @ descent.coefficients, axis=1)
        residuals /= np.linalg.norm(residuals, axis=1, keepdims=True).clip(0.7)
        descent = descent.step(rng.normal(records.T @ residuals, stddev), stddev, 8000)
    logits = records @ descent.coefficients
    return softmax(logits + clipping_bias(logits), axis=1), labels


@pytest.mark.parametrize(("scale", "shift"), [(0.6, 0), (1, -2), (1.5, 2)])
def test_votes_restore_the_confidence_and_the_rate_of_a_rare_class(scale, shift):
    probs, labels = descend(scale, shift, stddev=7)
    assert probs[:, 2].sum() / (labels == 2).sum() == pytest.approx(1, abs=0.1)
    accuracy = (probs.argmax(axis=1) == labels).mean()
    assert probs.max(axis=1).mean() == pytest.approx(accuracy, abs=0.03)


def test_overwhelming_noise_does_not_destroy_a_good_start():
    probs, labels = descend(1, 0, stddev=1e6)
    assert (probs.argmax(axis=1) == labels).mean() > 0.7


def test_gradient_of_the_calibration_equals_finite_differences(monkeypatch):
    minimize = scipy.optimize.minimize
    errors = []

    def checked(loss, start, **options):
        point = start + 0.3
        expected = scipy.optimize.approx_fprime(point, lambda theta: loss(theta)[0])
        errors.append(np.linalg.norm(loss(point)[1] - expected) / np.linalg.norm(expected))
        return minimize(loss, start, **options)

    monkeypatch.setattr(scipy.optimize, "minimize", checked)
    descend(0.6, 0, stddev=7)
    assert max(errors) < 1e-4
