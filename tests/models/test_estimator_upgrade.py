"""Estimators from an earlier scikit-learn are converted, and are then checked like any other."""

import io
import shutil

import numpy as np
import pytest
import skops.io
from scipy.sparse import csr_array
from scipy.special import softmax
from sklearn.calibration import CalibratedClassifierCV
from sklearn.ensemble import BaggingClassifier
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, LogisticRegressionCV
from sklearn.naive_bayes import GaussianNB
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import MaxAbsScaler, SplineTransformer
from sklearn.svm import SVC

import fedkd
from fedkd.errors import ModelError
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.tabular.estimator import SklearnModel
from fedkd.models.tabular.estimator_upgrade import upgrade_estimator
from fedkd.models.training.trainer import predict_proba
from tests.errors import raises
from tests.stored import archives

from .crafted_students import LABEL, ROWS, fit_estimator, nodes, read_archive, save, write_archive

FEATURES = np.column_stack([LABEL, np.arange(len(LABEL)) % 7]).astype(float)


@pytest.fixture(scope="module")
def students(tmp_path_factory):
    """Return the directory of the students that were saved with scikit-learn 1.9."""
    return archives.unpack("0.12.0", "students", tmp_path_factory.mktemp("old")) / "students"


def save_with_version(version, model, folder, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("sklearn.base.__version__", version)
        model.save(folder, ["a", "b", "c"])
        estimator = getattr(model.estimator, "inner", model.estimator)
        skops.io.dump(estimator, folder / "estimator.skops")
    return folder


def fit_own(estimator):
    fedkd.register(lambda: estimator, "Earlier")
    return SklearnModel(estimator="Earlier").fit(ROWS, LABEL, 3, public=ROWS, seed=0)


def first_tree(schema):
    tree = next(node for node in nodes(schema) if node["__loader__"] == "TreeNode")
    assert len(tree["__reduce__"]["args"]["content"]) == 3
    return tree


@pytest.mark.parametrize("name", ["tree", "forest", "boosting"])
@pytest.mark.parametrize(
    ("field", "value"), [("left_child", 2**30), ("left_child", 0), ("feature", 2**30)]
)
def test_earlier_tree_with_a_wild_index_or_a_cycle_is_refused(
    name, field, value, students, tmp_path
):
    folder = shutil.copytree(students / name, tmp_path / name)
    schema, members = read_archive(folder)
    file = first_tree(schema)["content"]["content"]["nodes"]["file"]
    array = np.load(io.BytesIO(members[file]))
    array[field][0] = value
    np.save(stream := io.BytesIO(), array)
    write_archive(folder, schema, members | {file: stream.getvalue()})
    with raises(ModelError, key="estimator", code=None, mentions="a tree"):
        SklearnModel.load(folder)


def test_number_of_features_is_checked_before_the_conversion_allocates_them(students, tmp_path):
    folder = shutil.copytree(students / "tree", tmp_path / "tree")
    schema, members = read_archive(folder)
    first_tree(schema)["__reduce__"]["args"]["content"][0]["content"] = str(10**15)
    write_archive(folder, schema, members)
    with raises(ModelError, key="estimator", mentions="other features"):
        SklearnModel.load(folder)


def test_converted_arrays_count_toward_the_limit_on_repetition(students, monkeypatch):
    folder = students / "tree"
    schema, members = read_archive(folder)
    saved_bytes = sum(len(members[node["file"]]) for node in nodes(schema) if "file" in node)
    expansion = (saved_bytes + 1) / (folder / "estimator.skops").stat().st_size
    monkeypatch.setattr("fedkd.models.tabular.estimator_file.MAX_EXPANSION", expansion)
    with raises(ModelError, key="estimator", mentions="repeats its arrays"):
        SklearnModel.load(folder)


@pytest.mark.parametrize("name", ["GradientBoostingClassifier", "HistGradientBoostingClassifier"])
def test_loss_is_found_without_its_package(name, tmp_path):
    model = fit_estimator(name)
    schema, members = read_archive(save(model, tmp_path))
    (loss,) = (node for node in nodes(schema) if node["__loader__"] == "LossNode")
    loss["__module__"] = "_loss"
    write_archive(tmp_path, schema, members)
    loaded = load_classifier(tmp_path)
    np.testing.assert_array_equal(predict_proba(loaded, ROWS), predict_proba(model, ROWS))


def test_binary_multinomial_regression_keeps_its_probabilities():
    estimator = LogisticRegression().fit(FEATURES, LABEL > 0)
    logits = estimator.decision_function(FEATURES)
    estimator.multi_class = "multinomial"
    for _ in range(2):  # as after saving it again
        upgrade_estimator(estimator)
        expected = softmax(np.column_stack([-logits, logits]), axis=1)
        np.testing.assert_allclose(estimator.predict_proba(FEATURES), expected)


@pytest.mark.parametrize(("mode", "solver"), [("ovr", "lbfgs"), ("deprecated", "liblinear")])
def test_one_vs_rest_regression_is_refused(mode, solver, tmp_path, monkeypatch):
    model = fit_estimator("LogisticRegression")
    vars(model.estimator).update(multi_class=mode, solver=solver)
    with pytest.raises(ModelError) as refusal:
        SklearnModel.load(save_with_version("1.7.2", model, tmp_path, monkeypatch))
    assert refusal.value.code == "library_version"
    assert "pip install" not in str(refusal.value)


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_nested_steps_gain_the_attributes_that_they_lack():
    last = BaggingClassifier(n_estimators=1)
    pipeline = make_pipeline(SimpleImputer(), MaxAbsScaler(), last).fit(FEATURES, LABEL)
    expected = pipeline.predict_proba(FEATURES)
    del pipeline[0]._fill_dtype, pipeline[1].clip, last.estimators_[0].is_categorical_
    search = LogisticRegressionCV(cv=2).fit(FEATURES, LABEL)
    search.l1_ratios = None
    svc = SVC().fit(csr_array(FEATURES), LABEL)
    svc.probability = False  # the earlier default
    del svc._effective_probability
    upgrade_estimator([pipeline, search, svc])
    np.testing.assert_array_equal(pipeline.predict_proba(FEATURES), expected)
    assert search.score(FEATURES, LABEL) > 0.9
    assert svc.score(csr_array(FEATURES), LABEL) > 0.9


@pytest.mark.parametrize("method", ["sigmoid", "isotonic"])
@pytest.mark.parametrize(
    ("inner", "response"),
    [(GaussianNB(), "predict_proba"), (LogisticRegression(), "decision_function")],
)
def test_earlier_calibrator_gets_margins_or_else_probabilities(inner, response, method):
    model = CalibratedClassifierCV(inner, method=method, cv=2, ensemble=False).fit(FEATURES, LABEL)
    (fold,) = model.calibrated_classifiers_
    scores = getattr(fold.estimator, response)(FEATURES).T
    expected = np.array([each.predict(x) for each, x in zip(fold.calibrators, scores, strict=True)])
    for _ in range(2):  # as after saving it again
        upgrade_estimator(model)
        np.testing.assert_allclose(model.predict_proba(FEATURES), (expected / expected.sum(0)).T)


def test_converted_calibrator_can_be_saved_again(tmp_path, monkeypatch):
    model = fit_own(CalibratedClassifierCV(GaussianNB(), cv=2))
    loaded = SklearnModel.load(save_with_version("1.9.1", model, tmp_path, monkeypatch))
    again = SklearnModel.load(save(loaded, tmp_path))
    np.testing.assert_array_equal(predict_proba(again, ROWS), predict_proba(loaded, ROWS))


def test_own_step_that_cannot_predict_is_refused_on_loading(tmp_path, monkeypatch):
    model = fit_own(make_pipeline(SplineTransformer(), GaussianNB()))
    del model.estimator.inner[0]._unique_knot_mask
    with raises(ModelError, code="library_version"):
        SklearnModel.load(save_with_version("1.9.1", model, tmp_path, monkeypatch))
