"""One record's effect under DP, for a user's modules with batch normalization."""

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import fedkd
from clients.received_student import _predict
from fedkd._utils import user_code
from fedkd.data.samples import Samples
from fedkd.data.types.array import Arrays
from fedkd.errors import ModelError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.dp_sgd_training import fit_dp_sgd
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.privacy.mechanisms.pate import _fit_shard
from fedkd.federation.releases.public_features import frozen_features
from fedkd.models.spec import ModelSpec
from tests.errors import raises
from tests.models.own_modules import FrozenNorm, KeptInEval, Net, X, Y, built, settings_of


class ForcedTraining(FrozenNorm):
    def forward(self, x):
        return Net.forward(self, self.normalize(x))

    def normalize(self, x):
        self.norm.train()(x)
        return self.norm.eval()(x)


class ForcedInLambda(ForcedTraining):
    def __init__(self):
        super().__init__()
        self.normalize = lambda x: ForcedTraining.normalize(self, x)


def zero_variance():
    """Statistics that a hostile coordinator could send."""
    module = FrozenNorm()
    module.norm.running_var.zero_()
    return module


FROZEN = [FrozenNorm, KeptInEval, zero_variance]
MIXING = [partial(FrozenNorm, track_running_stats=False), ForcedTraining, ForcedInLambda]
WITH_OUTLIER = np.concatenate([100 * X[:1], X])
CLIP = 1e-3


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch):
    monkeypatch.setattr(user_code, "_functions", {})


def gradient_change(factory, monkeypatch):
    gradients = []

    def record(optimizer):
        gradients.append(torch.cat([p.grad.ravel() for p in optimizer.param_groups[0]["params"]]))

    monkeypatch.setattr(torch.optim.SGD, "step", record)
    options = {"max_grad_norm": CLIP, "key": NoiseKey(0, "client"), "declared_samples": len(X)}
    for values, labels in ((X, Y), (WITH_OUTLIER, np.append(1, Y))):
        teacher = built(factory)
        data = teacher.featurize(Arrays(values)), labels, teacher.featurize(Arrays(X))
        fit_dp_sgd(teacher.as_dense(), *data, event=PrivacyEvent("gaussian", 3.0, 1), **options)
        # Without a step, nothing in the saved teacher may depend on the records.
        torch.testing.assert_close(teacher.weights, built(factory).weights, rtol=0, atol=0)
    return float((gradients[0] - gradients[1]).norm())


@pytest.mark.parametrize("factory", FROZEN + MIXING)
def test_record_changes_the_gradient_of_dp_sgd_by_the_clipping_norm(factory, monkeypatch):
    assert gradient_change(factory, monkeypatch) == pytest.approx(CLIP, rel=1e-3)


def test_sensitivity_would_be_exceeded_without_isolation(monkeypatch):
    monkeypatch.setattr("fedkd.models.modules.model.isolated", nullcontext)
    assert gradient_change(ForcedTraining, monkeypatch) > 2 * CLIP


@pytest.mark.parametrize("factory", FROZEN + MIXING)
@pytest.mark.parametrize("release", ["statistics", "dp-fedavg", "evaluation"])
def test_record_changes_no_bit_of_the_other_records_outputs(factory, release):
    def outputs(values):
        model = built(factory)
        samples = Arrays(values)
        if release == "statistics":  # class sums, generators and votes
            return frozen_features(ModelSpec(model="module", factory="net"), Arrays(X), samples)
        if release == "dp-fedavg":
            return model.as_dense().features(model.featurize(samples), np.arange(len(values)))
        return _predict(model, samples, has_dp=True)

    np.testing.assert_array_equal(outputs(WITH_OUTLIER[:6])[1:], outputs(X[:5]))


class Bounded(Net):
    def forward(self, x):
        if x.abs().max() > 50:
            raise IndexError("index out of range in self")
        return super().forward(x)


def test_record_on_which_the_student_fails_leaves_the_others_predictions():
    model = built(Bounded)
    probs = _predict(model, Arrays(WITH_OUTLIER[:6]), has_dp=True)
    assert np.isnan(probs[0]).all()
    np.testing.assert_array_equal(probs[1:], _predict(model, Arrays(X[:5]), has_dp=True))


@pytest.mark.parametrize("factory", [FrozenNorm, *MIXING])
def test_sub_teachers_of_pate_share_no_statistics(factory):
    shared = factory()
    setup = SimpleNamespace(
        model=ModelSpec(model="module", factory="net", max_steps=2),
        seed=0,
        build=lambda *_, **__: built(lambda: shared),
    )
    fedkd.register(factory, "net")

    def sub_teacher(values):
        return _fit_shard(setup, Samples.of(Arrays(values), Y), Arrays(X)).weights

    before = sub_teacher(X)
    sub_teacher(100 * X)
    torch.testing.assert_close(sub_teacher(X), before, rtol=0, atol=0)


@pytest.mark.parametrize("factory", FROZEN)
def test_dp_sgd_accepts_frozen_batch_normalization(factory):
    notices = settings_of(factory).check_dp_sgd(Arrays(X))
    assert [notice.code for notice in notices] == ["frozen_layers"]


@pytest.mark.parametrize("factory", MIXING)
def test_dp_sgd_refuses_frozen_layers_that_still_use_the_batch(factory):
    with raises(ModelError, key="teacher"):
        settings_of(factory).check_dp_sgd(Arrays(X))
