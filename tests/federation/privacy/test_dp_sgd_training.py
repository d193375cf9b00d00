"""DP-SGD adds the noise that it is charged for, to its steps and to its intercepts."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from fedkd.federation.privacy import dp_sgd_training
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.keystream import NoiseKey, NoiseStream
from fedkd.models.featurized import VectorInputs
from fedkd.models.shallow import DenseNetwork

SIZE = 10_000
EVENT = PrivacyEvent("gaussian", 20.0, 40)
CLIP = 0.5
PUBLIC = np.random.default_rng(0).normal(size=(50, 2))


def released(monkeypatch, normal: float, private=PUBLIC, weights=None):
    """Return the noisy sums of a model that stays sure of class 0, on records of class 1.

    Every standard normal value is replaced by ``normal``.
    """
    gradients = []
    residuals = []

    def record_gradient(optimizer):
        (weight,) = optimizer.param_groups[0]["params"]
        gradients.append(weight.grad.numpy().copy())

    def record_residuals(_public, mean, _stddev):
        residuals.append(SIZE * mean)
        return np.zeros(2)

    monkeypatch.setattr(NoiseStream, "normal", lambda _, shape: np.full(shape, normal))
    monkeypatch.setattr(torch.optim.SGD, "step", record_gradient)
    monkeypatch.setattr(dp_sgd_training, "_fit_intercepts", record_residuals)
    layer = nn.Linear(2, 2)
    nn.utils.vector_to_parameters(torch.tensor([0.0, 0, 0, 0, 30, 0]), layer.parameters())
    dp_sgd_training.fit_dp_sgd(
        DenseNetwork(nn.Sequential(layer), lambda inputs, rows: inputs.batch(rows)["vectors"]),
        VectorInputs(private.astype(np.float32)),
        np.ones(len(private), np.int64),
        VectorInputs(PUBLIC.astype(np.float32)),
        event=EVENT,
        max_grad_norm=CLIP,
        key=NoiseKey(0, "a"),
        declared_samples=SIZE,
        sample_weight=weights,
    )
    return SimpleNamespace(gradients=np.array(gradients), residuals=np.array(residuals))


def test_steps_and_intercepts_together_cost_exactly_the_charged_event(monkeypatch):
    exact = released(monkeypatch, 0.0)
    noisy = released(monkeypatch, 1.0)
    step_noise = noisy.gradients - exact.gradients
    (intercept_noise,) = noisy.residuals - exact.residuals
    assert step_noise == pytest.approx(EVENT.noise * CLIP, rel=1e-5)
    # Gaussian releases compose by adding (sensitivity / stddev)².
    cost = len(step_noise) / EVENT.noise**2 + 2 / intercept_noise**2
    assert cost == pytest.approx(EVENT.count / EVENT.noise**2)


def test_person_with_many_records_attains_the_sensitivity_of_each_sum(monkeypatch):
    person = released(monkeypatch, 0.0, np.full((50, 2), 3), np.full(50, 1 / 50))
    assert np.linalg.norm(person.gradients, axis=(1, 2)) == pytest.approx(CLIP, rel=1e-5)
    assert np.linalg.norm(person.residuals) == pytest.approx(2**0.5)


def test_outlier_does_not_change_the_components_of_other_records(monkeypatch):
    without = released(monkeypatch, 0.0, PUBLIC + 1)
    with_outlier = released(monkeypatch, 0.0, np.vstack([PUBLIC + 1, [1e3, -1e3]]))
    change = np.linalg.norm(with_outlier.gradients - without.gradients, axis=(1, 2))
    assert change == pytest.approx(CLIP, rel=1e-4)
