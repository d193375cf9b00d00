"""Students are shrunk along the minor axes of the ground cost, where teachers disagree."""

import numpy as np
import pandas as pd
import pytest
from scipy.special import softmax
from sklearn.metrics import log_loss

import fedkd
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.calibration.shrinkage import axis_variances, cost_axes, fit_shrinkage
from fedkd.methods.kd import KD
from fedkd.methods.knot import KNOT
from fedkd.transport.ground_cost import cost_matrix

LEVELS = np.arange(5)
COST = cost_matrix(LEVELS) / 4
NUM_SAMPLES = 3000


def ratings(intercepts=0.0):
    """Return logits of ordered classes, which are linear in a hidden score."""
    scores = np.random.default_rng(0).normal(size=(NUM_SAMPLES, 1))
    return scores * (LEVELS - 2) - (LEVELS - 2) ** 2 / 4 + intercepts


def teach(logits, noise):
    """Return three noisy teachers, and their mean as the student."""
    errors = noise * np.random.default_rng(1).normal(size=(NUM_SAMPLES, 3, 5))
    probs = softmax(logits[:, None] + errors, axis=2)
    student = softmax(logits + errors.mean(axis=1), axis=1)
    return ArrayEnsemble(NUM_SAMPLES, 5, np.ones(3), probs=probs), student


def shrink(logits, noise=0.4):
    teachers, student = teach(logits, noise)
    return student, fit_shrinkage(student, axis_variances(teachers, "size", COST), COST)


def test_variances_are_those_of_the_teachers_mean():
    teachers, _ = teach(ratings(), noise=0.6)
    noise, total = axis_variances(teachers, "size", COST)
    np.testing.assert_allclose(noise, 0.6**2 / 3, rtol=0.06)
    signal = (ratings() @ cost_axes(COST)).var(axis=0)
    np.testing.assert_allclose(total, signal + 0.6**2 / 3, rtol=0.1)


def test_shrinkage_removes_noise_between_neighbors_and_keeps_the_frequencies():
    student, shrinkage = shrink(ratings())
    shrunk = shrinkage.apply(student)
    true = softmax(ratings(), axis=1)
    before, after = (
        (true * np.log(true / probs)).sum(axis=1).mean() for probs in (student, shrunk)
    )
    assert after < 0.75 * before
    np.testing.assert_allclose(shrunk.mean(axis=0), student.mean(axis=0), atol=0.003)


def test_classes_without_an_order_are_left_nearly_as_they_are():
    student, shrinkage = shrink(2 * np.random.default_rng(0).normal(size=(NUM_SAMPLES, 5)))
    assert shrinkage is None or np.abs(shrinkage.apply(student) - student).max() < 0.01


def test_rare_class_rules_out_shrinkage():
    assert shrink(ratings(intercepts=np.array([0, 0, -3, 0, 0])))[1] is None


@pytest.mark.parametrize(("num_teachers", "num_classes"), [(1, 5), (3, 3)])
def test_one_teacher_or_three_classes_leave_nothing_to_shrink(num_teachers, num_classes):
    probs = np.random.default_rng(0).dirichlet(np.ones(num_classes), (50, num_teachers))
    teachers = ArrayEnsemble(50, num_classes, np.ones(num_teachers), probs=probs)
    assert axis_variances(teachers, "size", cost_matrix(np.arange(num_classes))) is None


def test_only_knots_own_objective_shrinks_by_default():
    methods = KNOT(), KD(shrinkage=True), KD(), KNOT(objective="sum"), KNOT(calibration="none")
    assert [method.shrinks for method in methods] == [True, True, False, False, False]
    assert KD(shrinkage=True).key != KD().key


def reviews(size, seed):
    """Texts whose words follow the stars only loosely, among many that mean nothing."""
    rng = np.random.default_rng(seed)
    stars = rng.integers(1, 6, size)
    moods = np.rint(stars[:, None] + rng.normal(0, 2, (size, 3))).clip(0, 6).astype(int)
    words = np.hstack([np.char.add("mood", moods.astype(str)), rng.integers(100, 250, (size, 6))])
    return pd.DataFrame({"text": [" ".join(f"w{word}" for word in row) for row in words]}).assign(
        stars=stars
    )


@pytest.mark.slow
def test_saved_student_has_the_shrinkage_and_a_lower_log_loss(tmp_path):
    methods = [{"name": "kd"}, {"name": "kd", "shrinkage": True}]
    overrides = {"run.output_dir": str(tmp_path), "run.baselines": False}
    result = fedkd.fit(
        [reviews(300, seed) for seed in range(3)],
        "stars",
        public=reviews(600, 3)[["text"]],
        share="probabilities",
        method=methods,
        algorithm={"rounds": 2},
        overrides=overrides | {"data.transfer.num_augmented": 0},
    )
    test = reviews(2000, 4)
    plain, shrunk = (result.experiment(name).student for name in ("kd", "kd/shrunk"))
    losses = [
        log_loss(test.stars, model.predict_proba(list(test.text))) for model in (plain, shrunk)
    ]
    assert losses[1] < losses[0] - 0.005
