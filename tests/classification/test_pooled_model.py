"""The choice of the pooled baseline between the student's model and logistic regression."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

from fedkd.app.tasks.classification.supervised import SupervisedTrainer
from fedkd.data.samples import Samples
from fedkd.models import parse_model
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
    data = Samples.of(pd.DataFrame(X, columns=list("abcd")), label)
    model = parse_model(ModelSpec(**settings), "student")
    trainer = SupervisedTrainer(2, 0, data.inputs)
    classifier, is_linear = trainer.fit_or_linear(model, data.select(range(800)))
    assert is_linear == expected
    assert np.mean(predict_proba(classifier, data.inputs[800:]).argmax(1) == label[800:]) > 0.85
