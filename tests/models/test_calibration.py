"""Temperature scaling."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.arrays import softmax
from fedkd.errors import ModelError
from fedkd.models import training
from fedkd.models.bow import Bow
from fedkd.models.networks.bow import BowClassifier
from fedkd.models.sureness import calibrate, find_temperature, temper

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
    assert find_temperature(told, label) == pytest.approx(overconfidence, rel=0.05)


def test_few_rows_move_it_little():
    wrong, label = np.tile([0.01, 0.98, 0.01], (100, 1)), np.zeros(100, np.int64)
    few, many = (find_temperature(wrong[:n], label[:n]) for n in (1, 100))
    assert 1 < few < 3 < many


class Bounded(BowClassifier):
    """A classifier whose logits are no linear function of its last layer."""

    def logits(self, inputs, rows):
        return super().logits(inputs, rows).tanh()


def test_what_holds_no_temperature_is_refused_and_stays_as_it_was():
    texts, label = sentences(80)
    plain = make(Bow(), texts)
    training.fit(plain, texts, training.hard_labels(label), Bow(), seed=0)
    bounded = Bounded(plain.labels, plain.features, plain.module)
    probs = training.predict(bounded, texts)
    with pytest.raises(ModelError, match="end in a linear layer"):
        calibrate(bounded, bounded.inputs(texts), label)
    np.testing.assert_allclose(training.predict(bounded, texts), probs, atol=1e-6)
