"""Estimators that are not built in, as teachers."""

import json
import os
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import skops.io
from sklearn.calibration import CalibratedClassifierCV
from sklearn.datasets import load_wine
from sklearn.decomposition import PCA
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis
from sklearn.ensemble import BaggingClassifier
from sklearn.naive_bayes import GaussianNB
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer
from sklearn.svm import SVC

import fedkd
from fedkd._utils import user_code
from fedkd.app.binding.python_inputs import open_scenario
from fedkd.app.deploy.students.download_checks import check_student
from fedkd.data.types import to_inputs
from fedkd.errors import FedkdError, ModelError
from fedkd.models.tabular.estimator import SklearnModel
from fedkd.models.tabular.own_estimator import OwnEstimator
from fedkd.models.tabular.preprocessing import TableEncoder
from tests.app.api.blends import always_blend_the_teacher
from tests.errors import raises

X, Y = load_wine(return_X_y=True)
BASE = {"data.source": (X, Y), "clients.count": 2}


@pytest.fixture(autouse=True)
def _isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(user_code, "_functions", {})


def pipeline(first=None):
    return make_pipeline(first or PCA(5), LinearDiscriminantAnalysis())


@pytest.mark.slow
def test_any_estimator_teaches_and_comes_back_even_if_its_site_lacks_a_class(monkeypatch):
    always_blend_the_teacher(monkeypatch)
    sites = [(X[k::4], Y[k::4]) for k in range(3)]
    sites[0] = tuple(part[Y[::4] != 0] for part in sites[0])
    teachers = [pipeline(), CalibratedClassifierCV(SVC(), cv=2), BaggingClassifier()]
    overrides = {"run.baselines": False, "data.transfer.max_samples": 500}
    result = fedkd.fit(sites, teachers=teachers, overrides=overrides)
    assert result.student.score(X[3::4], Y[3::4]) > 0.8
    for (_, labels), model in zip(sites, result.client_models.values(), strict=True):
        own = np.isin(Y[3::4], labels)
        assert model.score(X[3::4][own], Y[3::4][own]) > 0.8
    model = result.client_models["site-0"]
    model.save("first")
    Path("first").rename("saved")
    user_code._functions.clear()
    with raises(FedkdError, value="Pipeline"):
        fedkd.load_student("saved")
    fedkd.register(pipeline, "Pipeline")
    np.testing.assert_allclose(fedkd.load_student("saved").predict_proba(X), model.predict_proba(X))
    with raises(FedkdError, key="fedkd.json"):
        check_student(Path("saved"), None)


def test_changed_step_of_a_pipeline_starts_a_new_run():
    def folder(size):
        with open_scenario(BASE, {"teachers": pipeline(PCA(size))}) as scenario:
            return scenario.folder()

    assert folder(3) == folder(3) != folder(4)


@pytest.mark.parametrize(
    "step",
    [
        type("Own", (PCA,), {})(),
        FunctionTransformer(pipeline),
        FunctionTransformer(lambda rows: rows),
        FunctionTransformer(partial(np.apply_along_axis, pipeline, 1)),
    ],
)
def test_pipeline_with_own_code_starts_a_new_run_each_time(step):
    def folder():
        with open_scenario(BASE, {"teachers": pipeline(step)}) as scenario:
            return scenario.folder()

    assert folder() != folder()


def test_estimator_that_cannot_be_saved_is_refused_before_training():
    with raises(FedkdError, key="teacher.estimator"):
        fedkd.plan(BASE, teachers=pipeline(FunctionTransformer(lambda rows: rows)))


def test_file_cannot_bring_types_that_the_registered_estimator_lacks(tmp_path):
    fedkd.register(pipeline)
    rows = to_inputs(X)
    encoder = TableEncoder.fit(rows)
    own = OwnEstimator("pipeline").fit(rows, Y, encoder)
    skops.io.dump(own.inner, file := tmp_path / "model.skops")
    loaded = OwnEstimator.load(file, own.record, encoder, 3)
    np.testing.assert_array_equal(
        loaded.predict_proba(rows, encoder), own.predict_proba(rows, encoder)
    )
    skops.io.dump(pipeline(FunctionTransformer(os.getenv)), file)
    with pytest.raises(ModelError):
        OwnEstimator.load(file, own.record, encoder, 3)


class Logged(LinearDiscriminantAnalysis):
    """Like CatBoost with its `train_dir`, it writes to a path that an argument chooses."""

    def __init__(self, log=None):
        super().__init__()
        self.log = log

    def fit(self, rows, labels):
        if self.log:
            Path(self.log).touch()
        return super().fit(rows, labels)


def save_crafted(**record) -> Path:
    """Save a registered pipeline, and edit its metadata as an attacker would."""
    fedkd.register(lambda: make_pipeline(PCA(5), Logged()), "logged")
    rows = to_inputs(X)
    classifier = SklearnModel(estimator="logged").fit(rows, Y, 3, public=rows, seed=0)
    classifier.save(folder := Path("saved"), ["a", "b", "c"])
    metadata = json.loads((folder / "fedkd.json").read_text())
    metadata["own_estimator"] |= record
    (folder / "fedkd.json").write_text(json.dumps(metadata))
    return folder


@pytest.mark.parametrize("argument", ["memory", "logged__log"])
def test_folder_cannot_set_arguments_of_the_registered_estimator(argument):
    SklearnModel.load(save_crafted(params={argument: "planted"}))
    assert not Path("planted").exists()


@pytest.mark.parametrize("classes", [[0, 1, 3], [0, 1, 2] * 10])
def test_folder_cannot_list_other_classes_than_the_model_has(classes):
    with pytest.raises(ModelError):
        SklearnModel.load(save_crafted(classes=classes))


def test_job_cannot_set_arguments_of_the_registered_estimator():
    fedkd.register(Logged)
    model = SklearnModel(estimator="Logged", params={"log": "planted"})
    with raises(ModelError, key="model.params"):
        model.check_files()
    with raises(ModelError, key="model.params"):
        model.fit(to_inputs(X), Y, 3, public=to_inputs(X), seed=0)
    assert not Path("planted").exists()


def test_built_in_estimator_is_not_looked_up_in_installed_packages(monkeypatch):
    monkeypatch.delattr(user_code, "metadata")
    with open_scenario(BASE, {"teachers": GaussianNB()}) as scenario:
        assert scenario.folder()


def test_estimator_from_another_release_is_refused(tmp_path, monkeypatch):
    fedkd.register(pipeline)
    rows = to_inputs(X)
    encoder = TableEncoder.fit(rows)
    own = OwnEstimator("pipeline").fit(rows, Y, encoder)
    monkeypatch.setattr("sklearn.base.__version__", "1.6.1")
    skops.io.dump(own.inner, file := tmp_path / "model.skops")
    with raises(ModelError, code="library_version"):
        OwnEstimator.load(file, own.record, encoder, 3)
