"""Temperature scaling."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd._utils.arrays import softmax
from fedkd.errors import ModelError
from fedkd.models.bow.config import BagOfWords
from fedkd.models.bow.network import BowClassifier
from fedkd.training import trainer
from fedkd.training.calibration import calibrate, estimate_temperature, temper

from .conftest import make, sentences

PRIOR = np.array([0.7, 0.2, 0.1])


def test_temper_divides_logits():
    logits = np.random.default_rng(0).normal(size=(50, 3))
    np.testing.assert_allclose(temper(softmax(logits), 2.0), softmax(logits / 2))


@pytest.mark.parametrize("overconfidence", [0.5, 1.0, 4.0])
def test_a_teacher_that_is_too_sure_gets_its_temperature_back(overconfidence):
    draw = np.random.default_rng(1)
    honest = draw.dirichlet(PRIOR * 3, 20_000)
    label = (honest.cumsum(axis=1) < draw.random((20_000, 1))).sum(axis=1)
    told = temper(honest, 1 / overconfidence)
    assert estimate_temperature(told, label) == pytest.approx(overconfidence, rel=0.05)


def test_few_rows_move_it_little():
    wrong, label = np.tile([0.01, 0.98, 0.01], (100, 1)), np.zeros(100, np.int64)
    few, many = (estimate_temperature(wrong[:n], label[:n]) for n in (1, 100))
    assert 1 < few < 3 < many


class Bounded(BowClassifier):
    """A classifier whose logits are no linear function of its last layer."""

    def logits(self, inputs, indices):
        return super().logits(inputs, indices).tanh()


def test_what_holds_no_temperature_is_refused_and_stays_as_it_was():
    texts, label = sentences(80)
    plain = make(BagOfWords(), texts)
    trainer.fit(plain, texts, trainer.hard_label_loss(label), BagOfWords(), seed=0)
    bounded = Bounded(plain.num_classes, plain.features, plain.module)
    probs = trainer.predict_proba(bounded, texts)
    with pytest.raises(ModelError, match="end in a linear layer"):
        calibrate(bounded, bounded.featurize(texts), label)
    np.testing.assert_allclose(trainer.predict_proba(bounded, texts), probs, atol=1e-6)
