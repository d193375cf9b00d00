"""Tests of temperature estimation for calibration."""

import numpy as np
import pytest

from fedkd._utils.arrays import softmax
from fedkd.errors import ModelError
from fedkd.models.bow.classifier import BowClassifier
from fedkd.models.bow.model import BagOfWords
from fedkd.models.output_calibration import calibrate, estimate_temperature, temper
from fedkd.models.training import trainer
from tests.errors import raises
from tests.models.conftest import make, sentences

PRIOR = np.array([0.7, 0.2, 0.1])


def test_temper_divides_logits_by_temperature():
    logits = np.random.default_rng(0).normal(size=(50, 3))
    np.testing.assert_allclose(temper(softmax(logits), 2.0), softmax(logits / 2))


@pytest.mark.parametrize("overconfidence", [0.5, 1.0, 4.0])
def test_estimate_temperature_recovers_true_temperature(overconfidence):
    rng = np.random.default_rng(1)
    true_probs = rng.dirichlet(PRIOR * 3, 20_000)
    label = (true_probs.cumsum(axis=1) < rng.random((20_000, 1))).sum(axis=1)
    miscalibrated = temper(true_probs, 1 / overconfidence)
    assert estimate_temperature(miscalibrated, label) == pytest.approx(overconfidence, rel=0.05)


def test_estimate_temperature_is_regularized_on_small_samples():
    wrong, label = np.tile([0.01, 0.98, 0.01], (100, 1)), np.zeros(100, np.int64)
    few, many = (estimate_temperature(wrong[:n], label[:n]) for n in (1, 100))
    assert 1 < few < 3 < many


class Bounded(BowClassifier):
    """A classifier with a nonlinearity after its output layer."""

    needs_torch = True

    def logits(self, inputs, indices):
        return super().logits(inputs, indices).tanh()


def test_failed_temperature_scaling_does_not_modify_classifier():
    texts, label = sentences(80)
    plain = make(BagOfWords(), texts)
    trainer.fit(plain, texts, trainer.hard_label_loss(label), BagOfWords(), seed=0)
    bounded = Bounded(plain.num_classes, plain.features, plain.module)
    probs = trainer.predict_proba(bounded, texts)
    with raises(ModelError, key="student", value="Bounded"):
        calibrate(bounded, bounded.featurize(texts), label)
    np.testing.assert_allclose(trainer.predict_proba(bounded, texts), probs, atol=1e-6)
