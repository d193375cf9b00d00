"""A step trains ``site.model`` in plain PyTorch, and says how the saved model predicts."""

from copy import deepcopy
from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.spatial.distance import cdist
from scipy.special import softmax
from torch import nn
from torch.nn import functional

import fedkd
from fedkd._utils import user_code
from fedkd.algorithms import ClientModel, nearest_prototype
from fedkd.data.types import to_inputs
from fedkd.data.types.array import Arrays
from fedkd.errors import ArgumentError, ModelError
from fedkd.generators.perturbation import Perturbation
from fedkd.models import MODELS
from fedkd.models.module_snapshots import finish_snapshot
from fedkd.pipeline.local_data import LocalData
from tests.errors import raises
from tests.tiny_bert import write_tiny_bert

IMAGES = np.random.default_rng(0).random((12, 1, 8, 8), np.float32)
TEXTS = ["bad", "good", "fine day"] * 4
LABELS = np.arange(12) % 3
SAMPLES = {
    "module": IMAGES,
    "cnn": IMAGES,
    "mlp": IMAGES[:, 0, 0],
    "bow": TEXTS,
    "transformer": TEXTS,
}


def network(bias=True):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 5), nn.Tanh(), nn.Linear(5, 3, bias))


@pytest.fixture
def make(tmp_path, monkeypatch):
    monkeypatch.setattr(user_code, "_functions", {})

    def build(kind="module", factory=network):
        fedkd.register(factory, "net")
        options = {"module": {"factory": "net"}, "bow": {"hidden_size": 8}}.get(kind, {})
        if kind == "transformer":
            options = {"name": write_tiny_bert(tmp_path, TEXTS)}
        inputs = Arrays(IMAGES) if kind == "module" else to_inputs(SAMPLES[kind])
        data = LocalData(inputs, LABELS, Perturbation(), (), 1, holds_out=False)
        settings = MODELS.parse({"model": kind, **options}, "teacher")
        return ClientModel(settings, data, list("abc"), tmp_path / "model", 0, simulation_id=1)

    return build


def sgd_step(module, logits, features, labels):
    module.zero_grad()
    (functional.cross_entropy(logits, labels) + features.square().mean()).backward()
    torch.optim.SGD(module.parameters(), 0.1).step()


def test_own_loop_matches_plain_pytorch_across_steps(make):
    model = make()
    plain = deepcopy(model.module)
    for _ in range(3):
        for batch in model.batches(batch_size=5, shuffle=False, drop_last=True):
            sgd_step(model.module, *model.forward(batch), batch.labels)
        model.save(model.folder)
        model = replace(model)
        for rows in (slice(0, 5), slice(5, 10)):
            features = plain[:-1](torch.tensor(IMAGES[rows]))
            sgd_step(plain, plain[-1](features), features, torch.tensor(LABELS[rows]))
    torch.testing.assert_close(model.module.state_dict(), plain.state_dict())


@pytest.mark.parametrize("kind", SAMPLES)
def test_own_loop_reaches_every_weight_between_calls_of_the_trainer(make, kind):
    model = make(kind)
    module = model.module
    model.distill(SAMPLES[kind], np.eye(3)[LABELS], 1)
    np.testing.assert_allclose(model.logits(SAMPLES[kind]), model.logits(), atol=1e-5)
    assert module.training
    (batch,) = model.batches(batch_size=12)
    sgd_step(module, *model.forward(batch), batch.labels)
    assert all(weight.grad is not None for weight in module.parameters())
    module.eval()
    inputs = batch.inputs
    output = module(**inputs) if isinstance(inputs, dict) else module(inputs)
    logits, features = model.forward(batch)
    torch.testing.assert_close(getattr(output, "logits", output), logits)
    torch.testing.assert_close(model.head(features), logits)


def test_epochs_are_shuffled_reproducibly_and_name_their_rows(make):
    model = make()
    (first,), (second,), (twin,) = model.batches(), model.batches(), replace(model).batches()
    assert list(twin.indices) == list(first.indices) != list(second.indices)
    assert sorted(first.indices) == list(range(12))
    assert first.labels.tolist() == LABELS[first.indices].tolist()
    (generated,) = model.batches(torch.tensor(-IMAGES, requires_grad=True))
    assert np.array_equal(generated.inputs, -IMAGES[generated.indices])
    with raises(ArgumentError, key="labels"):
        _ = generated.labels


def test_gradients_reach_generated_inputs(make):
    generated = torch.tensor(IMAGES, requires_grad=True)
    _, features = make().forward(generated)
    assert torch.autograd.grad(features.sum(), generated)[0].any()


@pytest.mark.slow
@pytest.mark.parametrize("kind", SAMPLES)
def test_saved_model_predicts_by_prototypes_but_trains_its_own_head(make, kind):
    model = make(kind)
    logits = model.logits()
    embeddings = model.embeddings()
    prototypes = embeddings[:3] + np.random.default_rng(0).normal(0, 0.1, embeddings[:3].shape)
    expected = softmax(-cdist(embeddings, prototypes, "sqeuclidean"), axis=1)
    assert not np.allclose(softmax(logits, axis=1), expected, atol=1e-3)
    model.predict_with(*nearest_prototype(prototypes))
    for index in range(3):  # The rule outlasts steps that do not set it.
        folder = model.folder.with_name(str(index))
        model.save(folder)
        probs = fedkd.load_student(folder).predict_proba(SAMPLES[kind])
        np.testing.assert_allclose(probs, expected, atol=1e-4)
        model = replace(model, folder=folder)
        np.testing.assert_allclose(model.logits(), logits, atol=1e-5)


def test_class_without_a_prototype_is_never_predicted():
    weight, bias = nearest_prototype([[0], [500], [900]], [False, True, True])
    assert (np.array([[-900], [0], [800]]) @ weight.T + bias).argmax(axis=1).tolist() == [1, 1, 2]


def test_prediction_layer_must_have_the_shape_of_the_head(make):
    with raises(ArgumentError, key="weight", value=(3, 1)):
        make().predict_with(np.ones((3, 1)), np.ones(3))


@pytest.mark.parametrize(
    "factory", [lambda: network(False), lambda: network().append(nn.Sigmoid())]
)
def test_module_that_could_not_follow_the_rule_is_refused(make, factory):
    with raises(ModelError, code="no_linear_head"):
        make(factory=factory).predict_with(np.ones((3, 5)), np.ones(3))


def test_next_step_inherits_only_the_weights_as_it_would_after_a_crash(make):
    model = make()
    for _ in range(3):
        assert model.head.weight.requires_grad
        model.head.requires_grad_(False)
        model.save(model.folder)
        model = replace(model)


def test_finished_snapshot_notices_changed_code(make, monkeypatch):
    model = make()
    model.save(model.folder)
    replace(model).save(model.folder)
    finish_snapshot(model.folder)
    monkeypatch.setattr(nn.Tanh, "forward", lambda _, x: -x)
    with raises(ModelError, code="changed_outputs"):
        fedkd.load_student(model.folder)
