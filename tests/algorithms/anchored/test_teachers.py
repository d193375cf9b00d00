"""Anchored teachers of a linear model, against pooled logistic regression."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from scipy.special import softmax
from sklearn.linear_model import LinearRegression

from fedkd.aggregation.anchored_targets import anchored_targets
from fedkd.calibration.scaling import fit_to_labels
from fedkd.data.samples import Samples
from fedkd.data.types import to_inputs
from fedkd.models.head import output_layer
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training.anchored_teacher import AnchoredTask
from fedkd.models.training.trainer import predict_logits, predict_proba
from tests.logistic import logistic_regression

LINEAR = MLP(hidden_sizes=())
LBFGS = EncoderModel(name="", l2_strength=1e-3)  # Only its solver for dense features is used.
RNG = np.random.default_rng(0)
X, QUERY_X = RNG.uniform(-1, 1, (2, 600, 4))
Y = (X @ RNG.normal(size=(4, 3)) + RNG.gumbel(size=(600, 3))).argmax(axis=1)
QUERIES = to_inputs(QUERY_X)
CLIENTS = np.split(np.argsort(Y, kind="stable"), [60, 200, 380])  # one or two classes each
POOLED = logistic_regression(C=1e6).fit(X, Y).decision_function(QUERY_X)


def distill(logits: np.ndarray):
    """Return the linear student that is closest to these logits on the queries."""
    student = LINEAR.build(3, seed=0, public_inputs=QUERIES)
    fitted = LinearRegression().fit(student.embed(QUERIES), logits)
    layer = output_layer(student.module)
    layer.weight.data = torch.tensor(fitted.coef_).float()
    layer.bias.data = torch.tensor(fitted.intercept_).float()
    return student


def anchor(student) -> np.ndarray:
    return softmax(predict_logits(student, QUERIES) / 2, axis=1)


def task(rows: np.ndarray, step: float = 1.0) -> AnchoredTask:
    return AnchoredTask(
        QUERIES, Samples.of(to_inputs(X[rows]), Y[rows]), step * len(rows) / len(Y), seed=0
    )


def changes(student, step: float = 1.0) -> np.ndarray:
    teachers = [task(rows, step).teach_from_student(deepcopy(student), LBFGS) for rows in CLIENTS]
    return np.array(teachers) - anchor(student)


def remainder(parts: np.ndarray) -> float:
    """Return the size of a sum relative to the mean size of its terms."""
    return np.abs(parts.sum(axis=0)).mean() / np.abs(parts).mean()


@pytest.mark.slow
def test_small_changes_of_skewed_clients_cancel_only_at_the_pooled_optimum():
    """The residual is of second order in the step, and the solver's tolerance."""
    assert remainder(changes(distill(POOLED), step=0.05)) < 0.1
    assert remainder(changes(distill(-POOLED), step=0.05)) > 1


@pytest.mark.slow
def test_rounds_of_skewed_clients_converge_to_pooled_logistic_regression_once_calibrated():
    """Full steps of four clients are not small, which biases the temperature and intercepts."""
    student = distill(-POOLED)
    for _ in range(8):
        targets = anchored_targets(anchor(student), changes(student).sum(axis=0), 0.5)
        student = distill(2 * np.log(targets))
    calibration = fit_to_labels(predict_proba(student, to_inputs(X)), Y)
    probs = calibration.apply(predict_proba(student, QUERIES))
    assert np.abs(probs - softmax(POOLED, axis=1)).mean() < 0.02


@pytest.mark.slow
@pytest.mark.parametrize(
    "model", [MLP(hidden_sizes=sizes, learning_rate=0.05) for sizes in ((), (16,))]
)
def test_correction_changes_the_student_like_a_teacher_that_starts_from_it(model):
    student = distill(-POOLED)
    own = task(CLIENTS[2])
    offsets = predict_logits(student, QUERIES.concat([own.private.inputs]))
    correction = own.teach_correction(offsets, model) - anchor(student)
    continued = own.teach_from_student(deepcopy(student), LBFGS) - anchor(student)
    assert np.corrcoef(correction.ravel(), continued.ravel())[0, 1] > 0.9
    assert np.abs(correction).mean() == pytest.approx(np.abs(continued).mean(), rel=0.2)


def test_many_small_clients_do_not_each_correct_an_error_that_the_queries_hardly_show():
    """The private samples vary 30 times as much as the queries in the one column that matters."""
    rng = np.random.default_rng(0)
    queries = QUERY_X * [0.03, 1, 1, 1]
    queries[:2, 0] = -1, 1
    inputs = to_inputs(queries)
    labels = (rng.random(600) < 0.5 + 0.1 * X[:, 0]).astype(int)
    student = LINEAR.build(2, seed=0, public_inputs=inputs)
    for weight in student.module.parameters():
        weight.data.zero_()
    task = AnchoredTask(inputs, Samples.of(to_inputs(X), labels), share=0.01, seed=0)
    change = task.teach_from_student(student, MLP(hidden_sizes=(), max_steps=200))[1, 1] - 0.5
    # The student is off by about 0.05 there. A hundred such teachers would add up to 100 × this.
    assert 0 < 100 * change < 0.8
