"""Training changes every trainable layer of a user's module, and no frozen one."""

from copy import deepcopy
from functools import partial
from types import MethodType

import numpy as np
import pytest
import torch
from torch import nn

import fedkd
from fedkd._utils import user_code
from fedkd.app.baselines.fedavg import FedAvgTrainer
from fedkd.app.scenario.baselines import BaselineConfig
from fedkd.calibration import Calibration
from fedkd.data.samples import Samples
from fedkd.data.types.array import Arrays
from fedkd.distillation.students import ModuleConfig
from fedkd.errors import ArgumentError, ModelError, ScenarioError
from fedkd.models.output_calibration import apply_calibration
from fedkd.models.training import trainer
from fedkd.models.training.anchored_teacher import AnchoredTask
from fedkd.models.training.optimizer import ProximalSGD
from tests.errors import raises
from tests.models.own_modules import FrozenNorm, KeptInEval, Net, X, Y, built, settings_of

TASK = AnchoredTask(Arrays(X), Samples.of(Arrays(X), Y), share=1.0, seed=0)


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch):
    monkeypatch.setattr(user_code, "_functions", {})


def changed_by_training(factory, loop="fit"):
    model = built(factory)
    before = deepcopy(model.weights)
    fedkd.register(lambda module, inputs, loss_fn: loss_fn(module(inputs)), "step")
    # Every other batch has one sample.
    settings = settings_of(factory, batch_size=39, training_step="step" if loop == "step" else None)
    if loop == "anchored":
        TASK.teach_from_student(model, settings)
    elif loop == "fedavg":
        baseline = FedAvgTrainer(
            model, settings, Samples.of(Arrays(X), Y, domain=tuple("abbb" * 10)), 0
        )
        list(baseline.rounds(BaselineConfig(name="fedavg", num_rounds=1), 0.1))
    else:
        trainer.fit(model, Arrays(X), trainer.hard_label_loss(Y), settings, seed=0)
    changed = (name for name, value in model.weights.items() if not value.allclose(before[name]))
    return {name.partition(".")[0] for name in changed}


def indirect(kind):
    net = Net()
    layer = net.hidden
    encode = net.encode
    net.seen = seen = {}
    layer.register_forward_hook(lambda _layer, _inputs, output: seen.update(output=output))

    def inner(rows):
        return layer(rows)

    def hooked(self, rows):
        self.hidden(rows)
        return self.seen["output"]

    net.encode = {
        "self": lambda rows: net.hidden(rows) + 0,
        "weight": partial(lambda rows, *, weight=layer.weight: rows @ weight),
        "default": lambda rows, hidden=layer: hidden(rows),
        "nested": lambda rows: inner(rows) + 0,
        "patched": MethodType(lambda _, rows: encode(rows), net),
        "hook": MethodType(hooked, net),
    }[kind]
    return net


@pytest.mark.parametrize("kind", ["self", "weight", "default", "nested", "patched", "hook"])
def test_layer_behind_a_closure_is_trained_in_the_copy_only(kind):
    shared = indirect(kind)
    assert changed_by_training(lambda: shared) == {"hidden", "head"}
    assert shared.hidden.weight.grad is None


@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="PyTorch has removed TorchScript")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_torchscript_module_trains_exactly_its_trainable_layers():
    layers = nn.Sequential(nn.BatchNorm1d(2).requires_grad_(False), nn.Flatten(), nn.Linear(10, 2))
    assert changed_by_training(lambda: torch.jit.script(layers)) == {"2"}


def test_tuning_trial_gets_its_own_closures():
    trial = deepcopy(ModuleConfig(model=indirect("self"))).model
    trial(torch.tensor(X)).sum().backward()
    assert trial.hidden.weight.grad is not None


def test_hook_keeps_logging_to_the_users_list():
    calls = []
    net = Net()
    net.register_forward_hook(lambda *_: calls.append(net))
    assert [built(lambda: net).module] == calls


@pytest.mark.parametrize("loop", ["fit", "step", "anchored", "fedavg"])
@pytest.mark.parametrize("factory", [FrozenNorm, KeptInEval])
def test_frozen_batch_normalization_keeps_its_statistics(factory, loop):
    assert changed_by_training(factory, loop) == {"hidden", "head"}


def test_batch_normalization_trains_again_after_a_single_sample():
    model = built(lambda: FrozenNorm().requires_grad_())
    model.module.train()
    model.module.norm.reset_running_stats()
    for size in (4, 1, 1, 4):
        model.logits(model.featurize(Arrays(X)), np.arange(size))
    assert model.module.norm.num_batches_tracked == 2


def test_anchored_teacher_has_no_dropout_in_recurrent_layers():
    class Recurrent(Net):
        def __init__(self, dropout):
            super().__init__()
            self.gru = nn.GRU(5, 5, 2, batch_first=True, dropout=dropout).requires_grad_(False)

        def forward(self, x):
            return super().forward(self.gru(x)[0])

    factories = (partial(Recurrent, dropout) for dropout in (0, 0.5))
    probs = [TASK.teach_from_student(built(f), settings_of(f)) for f in factories]
    np.testing.assert_array_equal(*probs)


def test_fedavg_does_not_truncate_integer_buffers():
    net = Net()
    net.register_buffer("order", torch.arange(10))
    optimizer = ProximalSGD(net, 0.1)
    optimizer.reset(optimizer.weights | {"order": net.order.double() - 1e-12})
    assert net.order.tolist() == list(range(10))


def frozen_head():
    net = Net()
    net.head.requires_grad_(False)
    return net


def test_correction_learns_through_a_frozen_output_layer():
    settings = settings_of(frozen_head, max_steps=40, learning_rate=0.05)
    probs = TASK.teach_correction(np.zeros((2 * len(X), 2)), settings)
    assert np.mean(probs.argmax(axis=1) == Y) > 0.9


def test_calibration_leaves_a_frozen_output_layer_alone():
    model = built(frozen_head)
    inputs = model.featurize(Arrays(X))
    with raises(ModelError, key="student"):
        apply_calibration(model, Calibration(0.1), inputs, trainer.predict_proba(model, inputs))
    torch.testing.assert_close(model.weights, built(frozen_head).weights)


class Listed(Net):
    def __init__(self, container=list):
        super().__init__()
        self.layers = container([nn.Linear(10, 10)])

    def encode(self, rows):
        initial_state = torch.zeros(10, requires_grad=True)  # as in many LSTM tutorials
        return self.layers[0](rows) + initial_state


def test_layers_in_a_plain_list_are_refused():
    settings_of(partial(Listed, nn.ModuleList)).check_module(Arrays(X), 2, "student")
    with raises(ScenarioError, key="student", value="net", code="unregistered_weights"):
        settings_of(Listed).check_module(Arrays(X), 2, "student")
    with raises(ArgumentError, key="student", value=[(10,), (10, 10)]):
        fedkd.distill(np.eye(2)[Y], X, Listed())


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64], ids=str)
def test_module_learns_in_its_own_precision(dtype):
    def factory():
        return nn.Sequential(nn.Flatten(), nn.Linear(10, 32), nn.ReLU(), nn.Linear(32, 2)).to(dtype)

    model = built(factory)
    settings = settings_of(factory, max_steps=80, batch_size=4)
    trainer.fit(model, Arrays(X), trainer.hard_label_loss(Y), settings, seed=0)
    assert trainer.predict_proba(model, Arrays(X))[np.arange(len(Y)), Y].mean() > 0.8
    assert all(p.dtype == dtype and p.abs().max() < 1 for p in model.module.parameters())
