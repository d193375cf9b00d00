"""Calibration maps and their estimators, against known generating distributions."""

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression

from fedkd._utils.arrays import softmax
from fedkd.calibration import (
    Calibration,
    ensemble_temperature,
    fit_to_labels,
    match_prior,
    temperature_from_reference,
    temperature_from_spread,
)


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
    expected = LogisticRegression(C=1e6).fit(logit, labels).predict_proba(logit)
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


@pytest.mark.parametrize("distortion", [0.5, 8.0])
def test_temperature_from_spread_restores_the_confidence_of_separated_classes(distortion):
    truth, labels = sample([1 / 50] * 50, 3000, margin=3.5)
    probs = Calibration(distortion).apply(truth)
    after = Calibration(temperature_from_spread(probs)).apply(probs)
    accuracy = np.mean(truth.argmax(axis=1) == labels)
    assert after.max(axis=1).mean() == pytest.approx(accuracy, abs=0.2)
    np.testing.assert_allclose(after, Calibration(temperature_from_spread(truth)).apply(truth))


def test_ensemble_temperature_restores_the_lost_confidence_and_no_more():
    probs = softmax(4 * np.eye(20))
    temperature = ensemble_temperature(probs, lost_confidence=0.9 - probs.max())
    assert temperature == pytest.approx(4 / np.log(19 * 0.9 / 0.1))
    assert ensemble_temperature(probs, lost_confidence=0) == 1
    # Teachers with hard labels are certain, but the student's logits only get a spread of 2.5.
    assert ensemble_temperature(probs, 1 - probs.max()) == pytest.approx(4 * np.eye(20).std() / 2.5)


def test_ensemble_temperature_does_not_mistake_underconfidence_for_overlap():
    probs = softmax(0.5 * np.eye(20))
    assert ensemble_temperature(probs) == pytest.approx(max(0.5 * np.eye(20).std() / 2.5, 0.05))


@pytest.mark.parametrize(("num_classes", "margin"), [(2, 3.0), (5, 0.7), (30, 1.0)])
def test_ensemble_temperature_leaves_two_or_overlapping_classes_alone(num_classes, margin):
    truth, _ = sample([1 / num_classes] * num_classes, 2000, margin)
    assert ensemble_temperature(Calibration(1.5).apply(truth), lost_confidence=0.3) == 1


def test_temperature_from_spread_does_not_make_noise_confident():
    noise = softmax(0.1 * np.random.default_rng(0).normal(size=(3000, 50)))
    assert Calibration(temperature_from_spread(noise)).apply(noise).max(axis=1).mean() < 0.15
    assert temperature_from_spread(np.tile([0.7, 0.2, 0.1], (5, 1))) == 1


@pytest.mark.parametrize(("scale", "expected"), [(0.25, 0.25), (1, 1), (3, 1), (0, 1), (-1, 1)])
def test_reference_sharpens_a_shifted_student_and_never_softens_it(scale, expected):
    logits = np.random.default_rng(0).normal(size=(500, 2))
    student = softmax(scale * logits + [1.0, 0.0])
    assert temperature_from_reference(student, softmax(logits)) == pytest.approx(expected, 1e-3)


def test_reference_does_not_sharpen_a_student_that_it_disagrees_with():
    student, reference = np.random.default_rng(0).normal(size=(2, 2000, 2))
    assert temperature_from_reference(softmax(0.3 * student), softmax(3 * reference)) == 1
