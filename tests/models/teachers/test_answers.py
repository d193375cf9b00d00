"""Whatever a teacher returns is read as probabilities, or refused by name."""

import numpy as np
import pandas as pd
import pytest
import torch
from scipy.special import expit, softmax
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder
from sklearn.svm import LinearSVC
from sklearn.tree import DecisionTreeClassifier

from fedkd._utils.session import SESSION_MODULE, open_session
from fedkd.data.types import to_inputs
from fedkd.errors import ModelError
from fedkd.models.teachers.answers import MARGIN_SCALE
from fedkd.models.teachers.base import query_teacher
from fedkd.models.teachers.brought import BroughtModel
from fedkd.models.teachers.callable import CallableTeacher
from fedkd.models.teachers.locality import is_local
from fedkd.models.teachers.originals import UserSamples
from tests.errors import raises

ABC = ["a", "b", "c"]
P = np.array([[0.7, 0.2, 0.1], [0.1, 0.3, 0.6]])
TOP_TWO = [[7 / 9, 2 / 9, 0], [0, 1 / 3, 2 / 3]]
SPAM = [[0.8, 0.2], [0.1, 0.9]]


def ask(model, samples, classes=ABC, **settings):
    with open_session() as session:
        session.functions["f"] = model
        teacher = CallableTeacher(function=f"{SESSION_MODULE}:f", **settings)
        return query_teacher(teacher, to_inputs(samples), classes)[0]


def named(scores):
    return pd.DataFrame(scores, columns=ABC)


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (named(np.log(P) + 3), P),
        (named(np.log(P)), P),
        (named(100 * P), P),
        (named(P * [[1.3], [1.2]]), P),
        (named((10 * P).astype(int)).to_dict("list"), P),
        ([{"a": 0.7, "b": 0.2}, {"c": 0.6, "b": 0.3}], TOP_TWO),
        (
            [[("a", np.log(0.7)), ("b", np.log(0.2))], [("c", np.log(0.6)), ("b", np.log(0.3))]],
            TOP_TWO,
        ),
        ([[{"label": n, "score": p} for n, p in zip(ABC, row, strict=True)] for row in P], P),
        (
            [{"label": "a", "score": 0.8}, {"label": "c", "score": 0.6}],
            [[0.8, 0.1, 0.1], [0.2, 0.2, 0.6]],
        ),
        ([{"a": 0.4, " A": 0.3, "b.": 0.2, "c": 0.1}, {"A": 0.1, "b": 0.3, "C": 0.6}], P),
        (["b", None], [[0, 1, 0], [0, 0, 0]]),
        (pd.Series([" C", "I cannot say"]), [[0, 0, 1], [0, 0, 0]]),
        ([{}, {"a": 1}], [[0, 0, 0], [1, 0, 0]]),
        (named([[np.nan] * 3, P[1]]), [[0, 0, 0], P[1]]),
    ],
)
def test_named_answers_of_any_form(output, expected):
    np.testing.assert_allclose(ask(lambda _: output, ["x", "y"]), expected, atol=1e-9)


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (np.array([0.2, 0.9]), SPAM),
        (torch.tensor([[0.2], [0.9]]).logit(), SPAM),
        ([{"spam": 0.2}, {"spam": 0.9}], SPAM),
        ([{"ham": 0.8}, {"ham": 0.0}], [[0.8, 0.2], [0, 1]]),
        ([1, 0], [[0, 1], [1, 0]]),
        ([np.array([0.8, 0.2]), None], [[0.8, 0.2], [0, 0]]),
    ],
)
def test_one_number_stands_for_two_classes(output, expected):
    probs = ask(lambda _: output, ["x", "y"], ["spam", "ham"], class_names=("ham", "spam"))
    np.testing.assert_allclose(probs[:, ::-1], expected, atol=1e-6)


@pytest.mark.parametrize("classes", [["1", "0"], ["Yes", "No"]])
def test_one_probability_needs_no_names_if_the_positive_class_is_evident(classes):
    np.testing.assert_allclose(ask(lambda _: [0.2, 0.9], ["x", "y"], classes)[:, ::-1], SPAM)
    with raises(ModelError, key="teacher.class_names"):
        ask(lambda _: [0.2, 0.9], ["x", "y"], ["spam", "ham"])


@pytest.mark.parametrize("num_classes", [2, 3])
def test_margins_are_not_mistaken_for_probabilities(num_classes):
    x = np.random.default_rng(0).normal(size=(30, 2)) / 20
    model = LinearSVC().fit(x, np.resize(ABC[:num_classes], 30))
    margins = MARGIN_SCALE * model.decision_function(x)
    expected = softmax(margins, axis=1) if num_classes > 2 else expit(margins[:, None] * [-1, 1])
    np.testing.assert_allclose(ask(model, x, ABC[:num_classes]), expected)


@pytest.mark.parametrize("last", [torch.nn.Identity(), torch.nn.Softmax(1), torch.nn.LogSoftmax(1)])
def test_exported_module_gives_its_probabilities_whatever_its_last_layer(last):
    x = torch.randn(20, 4)
    linear = torch.nn.Linear(4, 3)
    module = torch.nn.Sequential(linear, last)
    if isinstance(last, torch.nn.Identity):
        shapes = ({0: torch.export.Dim("batch")},)
        module = torch.export.export(module, (x,), dynamic_shapes=shapes)
    expected = linear(x).softmax(dim=1).detach()
    np.testing.assert_allclose(ask(module, x.numpy(), class_names=ABC), expected, atol=1e-6)


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        (lambda texts: texts[:1], "invalid_predictions"),
        (lambda texts: [object() for _ in texts], "invalid_predictions"),
        (lambda texts: np.ones((len(texts), 3, 2)), "invalid_predictions"),
        (lambda texts: ["positive"] * len(texts), "unmapped_classes"),
    ],
)
def test_useless_function_is_refused_after_one_small_batch(answer, code):
    paid = []
    with raises(ModelError, code=code):
        ask(lambda texts: paid.extend(texts) or answer(texts), list(map(str, range(500))))
    assert len(paid) == 8


def test_frequent_unknown_label_is_a_class_and_no_slip():
    answers = {str(i): "d" if i > 50 and i % 4 == 0 else "a" for i in range(100)}
    with raises(ModelError, code="unmapped_classes", value=["d"]):
        ask(lambda texts: list(map(answers.get, texts)), list(answers))


def test_regressor_is_refused():
    with raises(ModelError, code="invalid_predictions"):
        ask(LinearRegression().fit(P, [0.2, 0.4]), P)


def test_local_model_abstains_on_the_rows_that_it_refuses():
    rows = pd.DataFrame({"plan": ["x", "y", "x", "y"], "zone": ["n", "n", "s", "s"]})
    model = make_pipeline(OneHotEncoder(), DecisionTreeClassifier()).fit(rows, [0, 1, 0, 1])
    rows.loc[0, "plan"] = "new"
    rows.loc[3, "zone"] = np.nan
    _, probs = BroughtModel(model, "teacher").predict(UserSamples(rows, rows, list(rows)))
    assert probs.tolist() == [[0, 0], [0, 1], [1, 0], [0, 0]]


def test_only_known_libraries_and_modules_are_local():
    class Client:
        def predict_proba(self, texts):
            return None

    class Subclass(DecisionTreeClassifier):
        pass

    tree = DecisionTreeClassifier()
    stock = make_pipeline(FunctionTransformer(np.log1p), tree)
    assert all(map(is_local, [stock, stock.predict_proba, tree.predict, torch.nn.Linear(1, 1)]))
    own = make_pipeline(FunctionTransformer(lambda x: x), tree)
    others = [ask, Client(), Client().predict_proba, Subclass(), own, own.predict_proba]
    assert not any(map(is_local, others))
