"""A fitted teacher gets the columns that it was fitted on, whatever the table's order."""

from functools import partial

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline

import fedkd
from fedkd._utils.session import SESSION_MODULE, open_session
from fedkd.data.types.spec import InputSpec
from fedkd.distillation.querying import open_teacher, user_samples
from fedkd.errors import ModelError
from fedkd.models.teachers.callable import CallableTeacher
from tests.errors import raises

Y = np.arange(150) % 3
X = pd.DataFrame(2 * np.eye(3)[Y], columns=["a a", "b", "c"])
X += np.random.default_rng(0).normal(0, 0.2, X.shape)
REORDERED = X[["c", "a a", "b"]]


class Positional:
    """Like LightGBM, it declares its columns but reads them by position."""

    classes_ = np.arange(3)

    def __init__(self, **names):
        vars(self).update(names)

    def predict_proba(self, rows):
        return 0.02 + 0.94 * np.eye(3)[np.asarray(rows).argmax(axis=1)]


def at_a_client(function, table):
    """Predict as any simulated, deployed or Flower client does."""
    with open_session() as session:
        session.functions["teacher"] = function
        rows = InputSpec("table", list(table)).read(table, "table")
        return CallableTeacher(function=f"{SESSION_MODULE}:teacher").predict_raw(rows)[1]


def in_distill(function, table):
    samples = user_samples(pa.table(table), table.to_numpy(), list(table))
    return open_teacher(function, "teacher", 64).predict(samples)[1]


@pytest.mark.parametrize("predict", [at_a_client, in_distill])
@pytest.mark.parametrize(
    ("names", "table"),
    [
        ({"feature_names_in_": np.array(list(X))}, REORDERED.assign(extra=9.0)),
        ({"feature_name_": ["a_a", "b", "c"]}, REORDERED),
        ({"feature_name": lambda: ["a_a", "b", "c"]}, REORDERED),
        ({"feature_names_": list(X)}, REORDERED),
        ({"feature_names_": ["0", "1", "2"]}, X),
        ({"feature_names_in_": ["Column_0", "Column_1", "Column_2"]}, X),
        ({"feature_names_in_": list(X)}, X.set_axis(["x0", "x1", "x2"], axis=1)),
    ],
)
def test_columns_are_matched_by_name_if_both_sides_have_names(predict, names, table):
    method = Positional(**names).predict_proba
    for function in (method, partial(method)):
        np.testing.assert_array_equal(predict(function, table).argmax(axis=1), Y)


def test_only_a_column_that_the_teacher_reads_must_exist():
    steps = make_column_transformer(("passthrough", [1, 2, 3])), LogisticRegression()
    model = make_pipeline(*steps).fit(X.reset_index(), Y)
    np.testing.assert_array_equal(at_a_client(model.predict_proba, REORDERED).argmax(axis=1), Y)
    with raises(ModelError, code="missing_columns", value=["b"]):
        at_a_client(model.predict_proba, X.drop(columns="b"))


@pytest.mark.slow
def test_run_distills_fitted_teachers_from_reordered_columns(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    teacher = Positional(feature_names_in_=list(X))
    data = {"source": REORDERED, "labeled": False, "input_type": "table"}
    scenario = {"data": data, "clients.count": 2, "method": "cross-entropy"}
    student = fedkd.run(scenario, teachers=[teacher, teacher.predict_proba]).student
    assert np.mean(student.predict(X).astype(int) == Y) > 0.95
    with raises(ValueError, key="teacher", value="Positional"):
        fedkd.personalize(student, X, Y, teacher)
