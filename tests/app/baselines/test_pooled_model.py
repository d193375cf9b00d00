"""Logistic regression replaces the pooled baseline or a site's own model if it is better."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.app.baselines.supervised import SupervisedTrainer
from fedkd.data.samples import Samples
from fedkd.data.types.table import TableRows
from fedkd.models import parse_model, parse_teacher
from fedkd.models.personalization.own_model import OwnModel
from fedkd.models.spec import ModelSpec
from fedkd.models.training.trainer import predict_proba

X = np.random.default_rng(0).normal(size=(1000, 4))


@pytest.mark.parametrize(
    ("settings", "label", "expected"),
    [
        ({"model": "mlp", "hidden_sizes": [32]}, X[:, 0] * X[:, 1] > 0, False),
        # The tree is perfect on its training rows, so it would win if it saw the validation set.
        ({"model": "sklearn", "estimator": "DecisionTreeClassifier"}, X.sum(axis=1) > 0, True),
    ],
)
def test_validation_chooses_the_model_that_suits_the_data(settings, label, expected):
    data = Samples.of(TableRows.from_python(X, "X"), label)
    model = parse_model(ModelSpec(**settings), "student")
    trainer = SupervisedTrainer(2, 0, data.inputs)
    classifier, is_linear = trainer.fit_or_linear(model, data.select(range(800)))
    assert is_linear == expected
    assert np.mean(predict_proba(classifier, data.inputs[800:]).argmax(1) == label[800:]) > 0.85
    own = OwnModel(parse_teacher(ModelSpec(**settings), "teacher"), 2)
    assert (own.select(data)[0] is not own) == expected


def test_own_model_is_about_as_good_as_the_base_rate_without_signal():
    inputs = np.random.default_rng(0).normal(size=(2000, 25))
    label = np.arange(2000) % 8 == 0
    data = Samples.of(TableRows.from_python(inputs, "X"), label)
    site = data.select(range(120))
    teacher = parse_teacher(ModelSpec(model="sklearn", estimator="LogisticRegression"), "teacher")
    recipe, _ = OwnModel(teacher, 2).select(site)
    risk = predict_proba(recipe.fit(site), data.inputs[120:])[:, 1]
    assert np.mean((risk - label[120:]) ** 2) < 1.03 * label.var()
