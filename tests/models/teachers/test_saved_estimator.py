"""A saved estimator predicts as it did, or is refused."""

import copyreg
import pickle
from functools import partial
from unittest.mock import Mock
from zipfile import ZIP_DEFLATED

import joblib
import numpy as np
import pytest
import skops.io
from numpy.lib.recfunctions import repack_fields
from sklearn.ensemble import GradientBoostingClassifier
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import LabelEncoder, SplineTransformer
from sklearn.svm import LinearSVC
from sklearn.tree._tree import Tree

import fedkd
from fedkd.errors import ModelError
from fedkd.models.tabular import user_file
from fedkd.models.teachers.saved_estimator import load_estimator
from tests.errors import raises

LABEL = np.arange(12) % 3
FEATURES = np.column_stack([LABEL, np.arange(12) % 5]).astype(float)
WRITERS = {
    "model.joblib": joblib.dump,
    "model.joblib.gz": joblib.dump,
    "model.PKL": lambda model, file: file.write_bytes(pickle.dumps(model)),
    "model.skops": partial(skops.io.dump, compression=ZIP_DEFLATED),
}


class Booster:
    """Like another library's model, it has only `predict` and no sign of being fitted."""

    def __init__(self):
        self.encoder = LabelEncoder().fit(LABEL)

    def predict(self, rows):
        return rows[:, 0]


@pytest.fixture
def save(tmp_path, monkeypatch):
    def save(model, version="1.10.0", name="model.joblib"):
        with monkeypatch.context() as patch:
            patch.setattr("sklearn.base.__version__", version)
            WRITERS[name](model, tmp_path / name)
        return tmp_path / name

    return save


def reduce_as_before(tree):
    _, arguments, state = tree.__reduce__()
    new_fields = ("left_cat_bitset", "split_kind")
    fields = [name for name in state["nodes"].dtype.names if name not in new_fields]
    return Tree, arguments[:3], state | {"nodes": repack_fields(state["nodes"][fields])}


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", ["model.joblib", "model.joblib.gz", "model.PKL"])
def test_earlier_trees_predict_as_before(name, save, monkeypatch):
    model = GradientBoostingClassifier(n_estimators=1).fit(FEATURES, LABEL)
    expected = model.predict_proba(FEATURES)
    for tree in model.estimators_.flat:
        del tree.is_categorical_
    monkeypatch.setitem(copyreg.dispatch_table, Tree, reduce_as_before)
    loaded = load_estimator(save(model, "1.9.1", name))
    np.testing.assert_array_equal(loaded.predict_proba(FEATURES), expected)


@pytest.mark.parametrize("name", ["model.joblib", "model.skops"])
def test_only_known_versions_load(name, save):
    model = LinearSVC().fit(FEATURES, LABEL)
    for version in ("1.7.2", "1.10.9"):
        np.testing.assert_array_equal(load_estimator(save(model, version, name)).coef_, model.coef_)
    for version in ("1.6.1", "1.1.0", "1.11.0"):
        with raises(ModelError, key="teacher.name", code="library_version", mentions=version):
            load_estimator(save(model, version, name))


def test_step_that_cannot_be_converted_is_refused(save):
    model = make_pipeline(SplineTransformer(), LogisticRegression()).fit(FEATURES, LABEL)
    assert load_estimator(save(model)).classes_.tolist() == [0, 1, 2]
    with raises(ModelError, code="library_version", mentions="SplineTransformer"):
        load_estimator(save(model, "1.9.1"))


def test_model_of_another_library_loads_with_any_label_encoder(save):
    assert load_estimator(save(Booster(), "1.3.2")).predict(FEATURES).tolist() == LABEL.tolist()


@pytest.mark.parametrize("content", [LinearSVC(), make_pipeline(LinearSVC()), {"model": Booster()}])
def test_file_without_a_fitted_model_is_refused(content, save):
    with raises(ModelError, code="unsupported_format", mentions=type(content).__name__):
        load_estimator(save(content))


def test_distill_reads_each_file_once_although_it_tops_up(tmp_path, monkeypatch):
    texts = ["a great film", "an awful film"] * 10
    model = make_pipeline(CountVectorizer(), LogisticRegression()).fit(texts, ["good", "bad"] * 10)
    files = [tmp_path / f"{name}.joblib" for name in "abc"]
    for file in files:
        joblib.dump(model, file)
    monkeypatch.setattr(user_file, "read_user_file", read := Mock(wraps=user_file.read_user_file))
    assert fedkd.distill(files, texts, epochs=1).history.num_train > len(texts)
    assert [call.args[0] for call in read.call_args_list] == files
