"""A model is on the GPU while it computes, and neither before nor after."""

import pickle
from collections import Counter
from contextlib import ExitStack, nullcontext

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import fedkd
from fedkd.algorithms import Algorithm, Step
from fedkd.errors import FedkdError, ModelError
from fedkd.models import device
from fedkd.models.hardware import computing, use_hardware
from fedkd.models.hf.transformer import Transformer
from fedkd.models.teachers.frozen import FrozenTeacher
from fedkd.models.training import trainer
from fedkd.models.training.checkpoints import copy_weights
from tests.errors import raises
from tests.gpu.device import CUDA, as_default_device, leaves_no_memory
from tests.tiny_bert import write_tiny_bert

pytestmark = [pytest.mark.gpu, pytest.mark.slow]
Y = np.arange(400) % 3
X = (np.random.default_rng(0).normal(size=(400, 6)) + 4 * np.eye(6)[Y]).astype(np.float32)
MIN_ACCURACY = 0.5  # An untrained model gets a third.
TEXTS = ["bad", "good", "fine day"] * 4


class Net(nn.Module):
    """Has tensors in plain attributes, which ``Module.to`` would leave behind."""

    def __init__(self, num_classes=3):
        super().__init__()
        self.scale = torch.ones(6)
        self.body = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Dropout(0.1))
        self.head = nn.Linear(16, num_classes)

    def forward(self, rows):
        self.features = self.body(rows * self.scale)
        return self.head(self.features)


class NetWithFixedDevice(Net):
    def __init__(self, num_classes=3):
        super().__init__(num_classes)
        self.to(CUDA)

    def forward(self, rows):
        return self.head(self.body(rows.to(CUDA)))


class OwnLoop(Algorithm):
    """Trains in plain PyTorch, and calls one of fedkd's own loops for every minibatch."""

    name: str = "own-loop"
    epochs: int = 1
    fails: bool = False

    def schedule(self, facts):
        yield Step("practice", 1, self.train, keeps_state=True, trains=True)

    def train(self, site):
        model = site.model
        assert model.device == CUDA  # even before the module is asked for
        for _ in range(self.epochs):
            for batch in model.batches():
                model.module.zero_grad()
                loss = functional.cross_entropy(model.module(batch.inputs), batch.labels)
                model.logits()
                loss.backward()
                for weight in model.module.parameters():
                    weight.data -= weight.grad
        if self.fails:
            raise ValueError

    def run(self, federation):
        federation.sum("practice", 1)
        return {}


@pytest.fixture
def passes():
    with as_default_device() as counts:
        yield counts


@pytest.fixture
def moves(monkeypatch):
    """Count the copies of whole modules by their destination."""
    counts = Counter()
    move = device.move

    def counted(module, destination):
        counts[destination.type] += 1
        move(module, destination)

    monkeypatch.setattr(device, "move", counted)
    return counts


def fit(folder, num_clients, overrides, **options):
    sites = [(X[k::num_clients], Y[k::num_clients]) for k in range(num_clients)]
    return fedkd.fit(sites, overrides={"run.output_dir": str(folder)} | overrides, **options)


def accuracy_after_pickling(model):
    probs = model.predict_proba(X)
    data = pickle.dumps(model)
    assert b"cuda:0" not in data
    np.testing.assert_allclose(pickle.loads(data).predict_proba(X), probs)
    return np.mean(probs.argmax(axis=1) == Y)


def test_result_of_ten_clients_holds_no_device_memory(passes, tmp_path):
    teachers = {"model": Net, "learning_rate": 0.1}
    algorithm = {"name": "fedproto", "rounds": 2, "epochs": 3, "dim": 16}
    with leaves_no_memory():
        result = fit(tmp_path, 10, {"algorithm": algorithm}, teachers=teachers)
    passes.clear()
    with leaves_no_memory():
        assert len(result.client_metrics) == 10
        assert min(map(accuracy_after_pickling, result.client_models.values())) > MIN_ACCURACY
    assert set(passes) == {("Linear", "cuda")}


@pytest.mark.parametrize("factory", [Net, NetWithFixedDevice])
def test_student_and_personalized_models_hold_no_device_memory(factory, passes, tmp_path):
    model = {"model": factory, "max_steps": 12, "learning_rate": 0.1}
    overrides = {"algorithm.rounds": 2, "data.transfer": X[:60] + 0.1}
    with leaves_no_memory():
        result = fit(tmp_path, 2, overrides, teachers=[model, "mlp"], student=model)
        models = [result.student, *result.client_models.values()]
        assert min(map(accuracy_after_pickling, models)) > MIN_ACCURACY
    assert passes["Linear", "cuda"]


@pytest.mark.parametrize(
    ("overrides", "teachers"),
    [
        ({"algorithm": {"name": "votes"}}, None),
        ({"data.transfer": X[:60] + 0.1, "privacy.mechanism": {"name": "dp-sgd"}}, Net),
    ],
    ids=["votes", "dp-sgd"],
)
def test_private_job_does_not_move_a_model_per_record(overrides, teachers, passes, moves, tmp_path):
    model = {"model": Net, "max_steps": 12, "learning_rate": 0.1}
    bounds = {"minimum": -4, "maximum": 8}
    fields = [{"name": f"x{i}", "type": "number", "constraints": bounds} for i in range(6)]
    options = {"teachers": teachers, "student": model}
    with leaves_no_memory():
        result = fit(tmp_path, 2, overrides, epsilon=8, schema={"fields": fields}, **options)
        assert accuracy_after_pickling(result.student) > MIN_ACCURACY
    assert 0 < moves["cuda"] < len(X) / 2


def test_own_loop_moves_its_model_once_however_long_it_trains(passes, moves, tmp_path):
    totals = []
    for epochs in (1, 3):
        moves.clear()
        with leaves_no_memory():
            result = fit(tmp_path, 2, {}, teachers=Net, algorithm=OwnLoop(epochs=epochs))
        totals.append(moves["cuda"])
        assert min(map(accuracy_after_pickling, result.client_models.values())) > MIN_ACCURACY
    assert 0 < totals[1] <= totals[0]  # The first run also fills caches.


def test_failed_step_returns_its_model_to_the_cpu(passes, moves, tmp_path):
    with pytest.raises(FedkdError, match="ValueError"):
        fit(tmp_path, 2, {}, teachers=Net, algorithm=OwnLoop(fails=True))
    assert moves["cuda"] == moves["cpu"] > 0


@pytest.mark.parametrize(
    ("settings", "dtype"),
    [
        ({}, torch.bfloat16),
        ({"lora_rank": 2, "gradient_checkpointing": True, "dtype": "float32"}, torch.float32),
        ({"gradient_checkpointing": True, "dtype": "float16"}, torch.float16),
    ],
)
def test_transformer_trains_and_teaches_in_one_visit_each(settings, dtype, passes, moves, tmp_path):
    if not settings and not torch.cuda.is_bf16_supported(including_emulation=False):
        dtype = torch.float32
    config = Transformer(name=write_tiny_bert(tmp_path, TEXTS), max_steps=4, **settings)
    dtypes = set()
    with leaves_no_memory():
        model = config.build(3, seed=0, public_inputs=TEXTS, fit_inputs=TEXTS)
        with model.module.register_forward_hook(lambda _, __, out: dtypes.add(out.logits.dtype)):
            trainer.fit(model, TEXTS, trainer.hard_label_loss(Y[: len(TEXTS)]), config, seed=0)
        assert moves == {"cuda": 1, "cpu": 1}
        model.save(tmp_path / "saved", list("abc"))
        (tmp_path / "saved" / "fedkd.json").unlink()  # which leaves a plain Transformers model
        FrozenTeacher(name=str(tmp_path / "saved"), batch_size=1).predict_raw(TEXTS)
        assert moves == {"cuda": 2, "cpu": 2}
    assert dtypes == {dtype}
    assert {kind for _, kind in passes} == {"cuda"}
    assert b"cuda:0" not in pickle.dumps(model)


@pytest.mark.parametrize(("free_bytes", "expected"), [(2**34, "cuda"), (2**10, "cpu")])
def test_cache_and_best_weights_stay_only_on_a_gpu_with_room(
    free_bytes, expected, passes, tmp_path, monkeypatch
):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda *_: (free_bytes, 2**34))
    config = Transformer(name=write_tiny_bert(tmp_path, TEXTS), frozen_layers=1)
    model = config.build(3, seed=0, public_inputs=TEXTS, fit_inputs=TEXTS)
    inputs = model.featurize(TEXTS)
    with computing(model, "model"), config.freezing(model, inputs):
        cache = vars(model.module)["frozen_layers"]._cache
        for kept in (cache, copy_weights(model.module)):
            assert {tensor.device.type for tensor in kept.values()} == {expected}
        assert model.logits(inputs, np.arange(3)).is_cuda


def test_distill_trains_on_the_given_device_and_returns_the_module(passes):
    with leaves_no_memory():
        result = fedkd.distill([np.eye(3)[Y]], X, Net(), epochs=10, device="cuda")
    assert passes["Linear", "cuda"] > 10 * passes["Linear", "cpu"]
    assert accuracy_after_pickling(result) > MIN_ACCURACY


def test_module_returns_when_the_last_of_overlapping_blocks_ends():
    layer = nn.Linear(2, 2)
    with ExitStack() as first:  # as in two threads
        first.enter_context(device.on_device(layer, CUDA))
        with device.on_device(layer, CUDA):
            first.close()
            assert layer.weight.is_cuda
    assert layer.weight.is_cpu


def test_module_that_the_user_has_moved_stays_on_the_gpu(moves):
    with device.on_device(nn.Linear(2, 2).to(CUDA), torch.device("cuda")):
        pass
    assert not moves


@pytest.mark.parametrize("mode_of_loading", [nullcontext, torch.inference_mode])
def test_inference_mode_does_not_change_whether_a_module_can_train(mode_of_loading):
    with mode_of_loading():
        layer = nn.Linear(2, 2)
    expected = layer.weight.is_inference()
    with torch.inference_mode(), device.on_device(layer, CUDA):
        layer(torch.ones(1, 2, device=CUDA))
    assert layer.weight.is_inference() == expected


def test_module_that_only_partly_fits_returns_to_the_cpu():
    class TooLarge(nn.Module):
        def _apply(self, convert):
            if convert(torch.empty(0)).is_cuda:
                raise torch.OutOfMemoryError("CUDA out of memory")

    module = nn.Sequential(nn.Linear(2, 2), TooLarge())
    with raises(ModelError, code="out_of_memory", key="model"), use_hardware(module, "", CUDA):
        pass
    assert module[0].weight.is_cpu
