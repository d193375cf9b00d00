"""A site's model keeps the classes that the site lacks, and is calibrated on its labels."""

import numpy as np
import pytest
from scipy.special import softmax

import fedkd
from fedkd.data.samples import Samples
from fedkd.distillation.personalize import fit_personalized
from fedkd.models.personalization.blend import Blend, fit_blend
from fedkd.models.personalization.temperature import (
    calibrate_on_training_rows,
    calibrate_out_of_fold,
    fit_temperature,
)

RNG = np.random.default_rng(0)
LOGITS = RNG.normal(0, 2, (2000, 4))
Y = RNG.multinomial(1, softmax(LOGITS, axis=1)).argmax(axis=1)


def test_own_model_only_divides_the_probability_of_its_classes():
    blend = Blend((0.0,) * 3, 1.0, new_classes=(2,))
    student, own = np.array([[0.1, 0.3, 0.6]]), np.array([[0.75, 0.25, 0.0]])
    np.testing.assert_allclose(blend.apply(student, own), [[0.3, 0.1, 0.6]])
    np.testing.assert_allclose(blend.soft_labels(student, own), [[0.3, 0.1, 0.6]])


@pytest.mark.parametrize("classes", [[0], [0, 1]])
def test_classes_without_labels_keep_their_probabilities(classes):
    student, rows = softmax(LOGITS, axis=1), np.isin(Y, classes)
    blend = fit_blend(student[rows], Y[rows])
    assert blend.new_classes == tuple(range(len(classes), 4))
    np.testing.assert_allclose(blend.apply(student), student, atol=0.02)


@pytest.mark.parametrize("temperature", [0.4, 1, 2])
def test_temperature_is_recovered_from_all_classes(temperature):
    probs = softmax(LOGITS * temperature, axis=1)
    assert fit_temperature(probs, Y) == pytest.approx(temperature, rel=0.06)


def test_missing_classes_do_not_soften_a_calibrated_student():
    probs = softmax(LOGITS - np.array([1, 1, 0, 0]), axis=1)
    y_true = np.random.default_rng(1).multinomial(1, probs).argmax(axis=1)
    rows = y_true < 2
    assert fit_temperature(probs[rows], y_true[rows]) > 1.1
    assert fit_temperature(probs[rows], y_true[rows], [2, 3]) == pytest.approx(1, abs=0.06)


def test_scored_rows_do_not_set_their_own_temperature():
    probs = np.tile([0.6, 0.4], (40, 1))
    calibrated = calibrate_out_of_fold(probs, np.repeat([0, 1], 20), (), ["a"] * 20 + ["b"] * 20)
    assert calibrated[0, 0] < 0.6 < calibrated[-1, 0]


@pytest.mark.parametrize("is_unseen", [False, True])
def test_memorized_rows_give_no_temperature(is_unseen):
    student, own = softmax(LOGITS + 3 * np.eye(4)[Y], axis=1), softmax(LOGITS, axis=1)
    blend = calibrate_on_training_rows(Blend((0.0,) * 4), student, Y, own, is_unseen=is_unseen)
    assert (blend.temperature is not None) == is_unseen


def test_site_model_is_calibrated_on_its_test_set_unless_the_student_was(tmp_path):
    texts, labels = ["bill", "login", "parcel"] * 40, np.arange(120) % 3
    student = fedkd.distill([0.2 + 0.4 * np.eye(3)[labels]], texts)
    site = Samples.of(student.spec.read(texts, "inputs"), labels).select(np.flatnonzero(labels < 2))
    guessed = site.with_columns(label=np.arange(80) // 2 % 2)
    sure, unsure = (fit_personalized(student, site, None, test=t)[0] for t in (site, guessed))
    assert unsure(texts).max() < 0.61 and sure(texts).max(axis=1).min() > 0.9
    sure.save(tmp_path / "model")
    np.testing.assert_allclose(fedkd.load_student(tmp_path / "model")(texts), sure(texts))

    student.save(tmp_path / "student")
    fedkd.calibration.Calibration(temperature_source="validation").save(tmp_path / "student")
    checked = fedkd.personalize(fedkd.load_student(tmp_path / "student"), texts, labels, None)
    assert checked.is_calibrated and checked.blend.temperature is None
