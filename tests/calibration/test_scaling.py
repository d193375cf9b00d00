"""Calibration maps and their estimators, against known generating distributions."""

import numpy as np
import pytest

from fedkd._utils.arrays import softmax
from fedkd.calibration import Calibration, fit_to_labels, match_prior
from tests.logistic import logistic_regression


def sample(prior, size, margin=1.5):
    """Return Bayes-optimal probabilities and labels of Gaussian classes."""
    rng = np.random.default_rng(0)
    labels = rng.choice(len(prior), size, p=prior)
    x = rng.normal(size=(size, len(prior))) + margin * np.eye(len(prior))[labels]
    return softmax(margin * x + np.log(prior)), labels


def shifted(probs, intercepts):
    return Calibration(1.0, tuple(intercepts)).apply(probs)


@pytest.mark.parametrize("prior", [[0.98, 0.02], [0.8, 0.15, 0.05]])
def test_match_prior_undoes_a_prior_shift(prior):
    truth, _ = sample(prior, 20_000)
    distorted = shifted(truth, -0.5 * np.log(prior))
    restored = shifted(distorted, match_prior(distorted, np.array(prior)))
    np.testing.assert_allclose(restored.mean(axis=0), prior, rtol=0.01)
    assert np.abs(restored - truth).mean() < 0.002


def test_importance_weights_correct_an_unrepresentative_sample():
    prior = np.array([0.9, 0.1])
    balanced, labels = sample([0.5, 0.5], 20_000)
    intercepts = match_prior(balanced, prior, prior[labels])
    assert intercepts[0] - intercepts[1] == pytest.approx(np.log(9), abs=0.1)


def test_false_frequencies_barely_change_a_confident_classifier():
    probs, labels = sample([0.25] * 4, 2000, margin=4)
    after = shifted(probs, match_prior(probs, np.array([0.55, 0.15, 0.15, 0.15])))
    assert np.mean(after.argmax(axis=1) == labels) > 0.97


def test_match_prior_is_finite_for_absent_and_impossible_classes():
    assert np.isfinite(match_prior(np.eye(3)[[0, 0, 1]], np.array([0.0, 1.0, 1.0]))).all()


def test_fit_to_labels_is_platt_scaling_for_two_classes():
    truth, labels = sample([0.9, 0.1], 20_000)
    probs = Calibration(2.0, (0.0, 1.0)).apply(truth)
    logit = np.log(probs[:, 1:] / probs[:, :1])
    expected = logistic_regression(C=1e6).fit(logit, labels).predict_proba(logit)
    np.testing.assert_allclose(fit_to_labels(probs, labels).apply(probs), expected, atol=0.01)


def test_composition_and_inverse(tmp_path):
    probs, _ = sample([0.5, 0.3, 0.2], 10)
    first = Calibration(0.5, (1.0, 0.0, -2.0))
    second = Calibration(3.0, (0.0, 1.0, 0.5), "labels", "labels")
    both = first.then(second)
    np.testing.assert_allclose(both.apply(probs), second.apply(first.apply(probs)))
    np.testing.assert_allclose(both.inverse().apply(both.apply(probs)), probs)
    both.save(tmp_path)
    assert Calibration.load(tmp_path) == both


def test_soft_labels_give_the_map_that_produced_them():
    probs, _ = sample([0.5, 0.3, 0.2], 5000)
    fitted = fit_to_labels(probs, Calibration(0.5, (1.0, 0.0, -1.0)).apply(probs))
    assert fitted.temperature == pytest.approx(0.5, abs=0.02)
    assert fitted.intercepts == pytest.approx((1, 0, -1), abs=0.05)


def test_record_of_a_rule_of_thumb_from_an_older_version_counts_as_unchecked(tmp_path):
    Calibration(0.5, (), "class-counts", "logit-spread").save(tmp_path)
    assert Calibration.load(tmp_path).describe() == Calibration(1, (), "class-counts").describe()
