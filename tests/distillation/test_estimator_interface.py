"""Students as scikit-learn classifiers, and scikit-learn estimators as students."""

import pickle
import warnings
from unittest.mock import patch

import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure
from scipy.special import expit, softmax
from sklearn.base import clone, is_classifier
from sklearn.calibration import CalibrationDisplay
from sklearn.ensemble import (
    ExtraTreesClassifier,
    GradientBoostingClassifier,
    HistGradientBoostingClassifier,
    RandomForestClassifier,
)
from sklearn.inspection import partial_dependence, permutation_importance
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import get_scorer
from sklearn.neighbors import KNeighborsClassifier
from sklearn.svm import SVC
from sklearn.tree import DecisionTreeClassifier
from torch import nn

import fedkd
from fedkd.calibration.scaling import Calibration
from fedkd.data.labels import LabelSpec
from fedkd.data.schema import DataSchema
from fedkd.errors import StructuredError
from fedkd.models.output_calibration import fold_calibration
from tests.errors import raises
from tests.logistic import logistic_regression

RNG = np.random.default_rng(0)
ROWS = pd.DataFrame(
    {
        "age": RNG.uniform(30, 90, 400),
        "chol": np.where(RNG.random(400) < 0.2, np.nan, RNG.normal(240, 50, 400)),
        "smoker": pd.Categorical(RNG.choice(["no", "yes"], 400)),
        "noise": RNG.normal(size=400),
    }
)
CHOL_EFFECT = (0.01 * ROWS.chol).fillna(3.0)
RISK = expit(-8 + 0.08 * ROWS.age + CHOL_EFFECT + 1.5 * (ROWS.smoker == "yes")).to_numpy()
PROBS = np.column_stack([1 - RISK, RISK])
Y = (RNG.random(400) < RISK).astype(int)
NUMBERS = ROWS.drop(columns="smoker")
UNPENALIZED = logistic_regression(C=1e6, tol=1e-8)


def distill(student=None, rows=ROWS, probs=PROBS, **options):
    return fedkd.distill([probs], rows, student, prior_strength=0, calibration="none", **options)


@pytest.fixture(scope="module")
def network():
    return distill(epochs=20)


@pytest.mark.slow
@pytest.mark.parametrize(
    "labels", [[0, 1], [7, 3], [False, True], [0.5, 1.0], [0.0, 1.0], ["0", "1"], ["well", "ill"]]
)
def test_labels_keep_their_type_and_agree_with_probabilities(labels, tmp_path):
    result = distill(DecisionTreeClassifier(max_depth=4), class_names=labels)
    result.save(tmp_path)
    y = np.array(labels)[Y]
    for student in (result, fedkd.load_student(tmp_path), pickle.loads(pickle.dumps(result))):
        assert student.classes_.tolist() == sorted(labels)
        assert {type(label) for label in student.predict(ROWS).tolist()} == {type(labels[0])}
        top_classes = student.classes_[student.predict_proba(ROWS).argmax(axis=1)]
        np.testing.assert_array_equal(student.predict(ROWS), top_classes)
        assert student.score(ROWS, y) == np.mean(student.predict(ROWS) == y) > 0.7
    if labels != [0.5, 1.0]:  # which scikit-learn takes for a continuous target
        assert get_scorer("roc_auc")(result, ROWS, y) > 0.8


@pytest.mark.filterwarnings("ignore:One column nearly determines")
def test_label_type_comes_from_the_teachers():
    x = NUMBERS[["age", "noise"]]
    teacher = LogisticRegression().fit(x, Y.astype(bool))
    student = fedkd.distill(teacher, x, LogisticRegression(), num_augmented=0)
    assert student.predict(x).dtype == bool


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["-1", "10"], [-1, 10]),
        (["FALSE", "TRUE"], [False, True]),
        (["1", "1.5"], [1.0, 1.5]),
        (["01", "2"], ["01", "2"]),
        (["1", "nan"], ["1", "nan"]),
        (["true", "True"], ["true", "True"]),
    ],
)
def test_class_names_of_a_file_become_numbers_only_without_loss(names, expected):
    decoded = LabelSpec().decode(names).tolist()
    assert decoded == expected and type(decoded[0]) is type(expected[0])


def test_student_describes_itself_and_refuses_misuse(network):
    assert is_classifier(network)
    assert network.feature_names_in_.tolist() == list(ROWS) and network.n_features_in_ == 4
    expected = network.predict_proba(ROWS)
    np.testing.assert_array_equal(network.predict_proba(ROWS.to_numpy()), expected)
    np.testing.assert_array_equal(network.predict_proba(ROWS.iloc[:, ::-1]), expected)
    with raises(TypeError, code="already_fitted"):
        network.fit(ROWS, Y)
    assert network.score(ROWS, Y.astype(str)) == network.score(ROWS, Y)
    with raises(ValueError, key="y"):
        network.score(ROWS, np.where(Y, "ill", "well"))
    with raises(TypeError, key="student"):
        network.coefficients()
    module = distill(nn.Linear(2, 2), NUMBERS[["age", "noise"]].to_numpy() / 50, epochs=3)
    assert is_classifier(module) and module.n_features_in_ == len(module.feature_names_in_) == 2


def test_clone_stays_fitted_and_has_log_probabilities(network):
    copy = clone(network).set_params(**network.get_params())
    np.testing.assert_allclose(np.exp(copy.predict_log_proba(ROWS)), network.predict_proba(ROWS))
    with raises(ValueError, key="max_depth", value=3):
        copy.set_params(max_depth=3)


@pytest.mark.slow
@pytest.mark.parametrize("rows", [ROWS, ROWS.to_numpy()], ids=["frame", "array"])
def test_inspection_tools_need_no_wrapper_and_cause_no_warnings(network, rows):
    with warnings.catch_warnings(action="error", category=RuntimeWarning):
        scores = permutation_importance(network, rows, Y, scoring="roc_auc", n_repeats=2)
        by_age = partial_dependence(network, rows, [0], grid_resolution=4)
        by_smoker = partial_dependence(network, rows, [2], categorical_features=[2])
        display = CalibrationDisplay.from_estimator(
            network, rows, Y, n_bins=5, strategy="uniform", ax=Figure().subplots()
        )
    assert scores.importances_mean.argmax() == 0 and scores.importances_mean.argmin() == 3
    assert (np.diff(by_age.average[0]) > 0).all() and np.diff(by_smoker.average[0]) > 0.1
    np.testing.assert_allclose(display.prob_pred, display.prob_true, atol=0.15)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["frame", "array", "categories"])
def test_shap_values_add_up_to_the_prediction(network, kind):
    with patch("numba.config.DISABLE_JIT", True):  # Compiling SHAP's kernels takes 20 seconds.
        import shap

    if kind == "categories":
        student, rows = network, ROWS.iloc[:, ::-1]
        masker = student.shap_masker(rows[:20])
    else:
        rows = NUMBERS if kind == "frame" else NUMBERS.to_numpy()
        student, masker = distill(LogisticRegression(), rows), rows[:20]
    explanation = shap.Explainer(student, masker)(rows[20:26])
    total = explanation.base_values + explanation.values.sum(axis=1)
    np.testing.assert_allclose(total, student.predict_proba(rows[20:26]), atol=1e-5)
    names = list(rows if kind != "array" else NUMBERS)
    assert names[np.abs(explanation.values[..., 1]).mean(axis=0).argmin()] == "noise"


def test_logistic_regression_recovers_the_teachers_coefficients(tmp_path):
    distill(UNPENALIZED).save(tmp_path)
    student = fedkd.load_student(tmp_path)
    np.testing.assert_allclose(student.predict_proba(ROWS), PROBS, atol=1e-3)
    table = student.coefficients()[1]
    found = {name: table[name] for name in ("age", "chol", "chol is missing")}
    found["smoker"] = table["smoker = yes"] - table["smoker = no"]
    found["intercept"] = table["(intercept)"] + table["smoker = no"]
    expected = {"age": 0.08, "chol": 0.01, "chol is missing": 3, "smoker": 1.5, "intercept": -8}
    assert found == pytest.approx(expected, rel=0.01)
    fold_calibration(student.model, Calibration(2.0))
    np.testing.assert_allclose(student.coefficients()[1], table / 2, atol=1e-4)


def test_columns_that_are_never_missing_have_no_missing_coefficient():
    schema = DataSchema.from_dict({"fields": [{"name": c, "type": "number"} for c in NUMBERS]})
    names = distill(UNPENALIZED, NUMBERS, schema=schema).coefficients().index
    assert [name for name in names if "missing" in name] == ["chol is missing"]


def test_logistic_regression_fits_several_classes():
    x = RNG.normal(5, 2, size=(300, 2))
    weights = np.array([[0, 0.5, -0.3], [0, 0.1, 0.4]])
    student = distill(UNPENALIZED, x, softmax(x @ weights - [0, 3, 1], axis=1))
    np.testing.assert_allclose(student.coefficients(), [[-3, -1], *weights[:, 1:]], atol=0.01)


@pytest.mark.filterwarnings("ignore:One column nearly determines")
def test_tree_is_shown_in_original_units_with_soft_label_means():
    risk = np.where(ROWS.age > 60, np.where(ROWS.smoker == "yes", 0.9, 0.6), 0.1)
    student = distill(DecisionTreeClassifier(max_leaf_nodes=3), probs=np.c_[1 - risk, risk])
    np.testing.assert_allclose(student.predict_proba(ROWS)[:, 1], risk, atol=1e-3)
    young, old, *leaves = student.format_tree().splitlines()
    assert float(old.removeprefix("age > ")) == pytest.approx(60, abs=0.5)
    assert young.endswith("0.100") and all("smoker" in leaf for leaf in leaves)
    assert len(student.format_tree(max_depth=1).splitlines()) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "estimator",
    [
        RandomForestClassifier(10),
        RandomForestClassifier(10, max_samples=50),
        ExtraTreesClassifier(10, bootstrap=True, max_samples=0.5),
        GradientBoostingClassifier(n_estimators=10, subsample=0.5),
        GradientBoostingClassifier(n_iter_no_change=2),
        HistGradientBoostingClassifier(early_stopping=True),
    ],
    ids=repr,
)
def test_resampling_adds_no_noise_to_constant_soft_labels(estimator):
    # Every set of whole samples has this mean, but a set of their rows does not.
    with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
        student = distill(estimator, probs=np.tile([0.7, 0.3], (len(ROWS), 1)))
    np.testing.assert_allclose(student.predict_proba(ROWS)[:, 1], 0.3, atol=1e-4)
    assert student.estimator_.get_params() | {"random_state": None} == estimator.get_params()


def test_none_is_a_plain_argument_of_a_student(tmp_path):
    student = distill(RandomForestClassifier(5, max_features=None))
    student.save(tmp_path / "student")
    for forest in (student.estimator_, fedkd.load_student(tmp_path / "student").estimator_):
        assert forest.max_features is None


@pytest.mark.slow
def test_none_survives_in_the_scenario_file_of_a_fit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    labels = np.median(RISK) < RISK
    sites = [(ROWS[part::2], labels[part::2]) for part in range(2)]
    forest = RandomForestClassifier(5, max_features=None)
    with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
        student = fedkd.fit(sites, student=forest, teachers=forest).student
    assert student.estimator_.max_features is None


def test_forest_draws_another_sample_for_each_tree():
    forest = distill(RandomForestClassifier(5)).estimator_
    assert len({tree.tree_.value[0, 0, 0] for tree in forest.estimators_}) == 5


@pytest.mark.slow
def test_boosting_stops_early_on_soft_labels_that_are_noise():
    noise = np.random.default_rng(1).dirichlet([1, 1], len(ROWS))
    with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
        exact = distill(GradientBoostingClassifier(n_iter_no_change=3), probs=noise)
        binned = distill(HistGradientBoostingClassifier(early_stopping=True), probs=noise)
    assert exact.estimator_.n_estimators_ < 50 and binned.estimator_.n_iter_ < 50


@pytest.mark.slow
def test_boosting_learns_soft_labels_and_is_saved_without_pickle(tmp_path):
    estimator = HistGradientBoostingClassifier(max_iter=40)
    result = distill(estimator)
    assert not hasattr(estimator, "classes_") and result.estimator_.n_iter_ == 40
    assert np.abs(result.predict_proba(ROWS) - PROBS).mean() < 0.05
    result.save(tmp_path)
    assert {file.suffix for file in tmp_path.iterdir()} == {
        ".json",
        ".md",
        ".safetensors",
        ".skops",
    }
    np.testing.assert_array_equal(fedkd.load_student(tmp_path)(ROWS), result(ROWS))


@pytest.mark.parametrize(
    ("student", "options", "key"),
    [
        (SVC(), {}, "student"),
        (KNeighborsClassifier(), {}, "student.estimator"),
        (DecisionTreeClassifier(max_depth=-1), {}, "student.params"),
        (DecisionTreeClassifier(), {"epochs": 3}, "student.epochs"),
        (DecisionTreeClassifier(), {"method": "lelp", "embeddings": [PROBS]}, "method"),
    ],
)
def test_what_an_estimator_cannot_do_is_refused(student, options, key):
    with raises(StructuredError, key=key):
        distill(student, **options)


def test_ground_cost_that_an_estimator_cannot_use_is_reported():
    with pytest.warns(RuntimeWarning) as caught:
        distill(LogisticRegression(), cost=1 - np.eye(2))
    assert "loss_not_used" in {getattr(warning.message.args[0], "code", "") for warning in caught}
