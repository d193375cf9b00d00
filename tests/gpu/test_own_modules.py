"""What works in a plain loop on the GPU works in fedkd. These tests leave bfloat16 on."""

import numpy as np
import pytest
import torch
from torch import nn

import fedkd
from fedkd.data.types.array import Arrays
from fedkd.flower.modules import shared_fingerprint
from fedkd.models.training import trainer
from tests.gpu.device import CUDA, as_default_device
from tests.models.own_modules import Net, X, Y, built, settings_of

pytestmark = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.long]


class MaskedExpert(Net):
    """Fails on the CPU, and under autocast."""

    def encode(self, rows):
        hidden = torch.zeros(len(rows), 10).to(CUDA)
        chosen = rows[:, 0] > 0
        hidden[chosen] = self.hidden(rows[chosen])
        return hidden


@pytest.fixture(autouse=True)
def passes():
    with as_default_device() as counts:
        yield counts


def fit(folder, overrides, **options):
    overrides = {"run.output_dir": str(folder)} | overrides
    return fedkd.fit([(X, Y), (X + 0.1, Y)], overrides=overrides, **options)


def fit_student(folder, factory, overrides):
    overrides = {"data.transfer": X - 0.1, "algorithm.rounds": 2} | overrides
    return fit(folder, overrides, student={"model": factory, "max_steps": 2})


def peak_memory(function):
    torch.cuda.reset_peak_memory_stats()
    function()
    return torch.cuda.max_memory_allocated()


def test_module_keeps_its_precision_and_may_name_the_device(passes, tmp_path):
    fit_student(tmp_path, MaskedExpert, {}).student.predict(X)
    sizes = torch.tensor([40], device=CUDA)
    fedkd.distill([Net()], X, MaskedExpert(), sizes=sizes, epochs=1, device="cuda").predict(X)


def test_run_on_the_cpu_leaves_the_gpu_alone(passes, tmp_path):
    fit_student(tmp_path, Net, {"run.device": "cpu"})
    assert set(passes) == {("Linear", "cpu")}


def test_weights_that_are_drawn_on_the_gpu_are_seeded():
    def factory():
        return nn.Sequential(nn.Flatten(), nn.Linear(10, 2, device=CUDA))

    outcomes = []
    for _ in range(2):
        torch.rand(1, device=CUDA)
        state = torch.cuda.get_rng_state()
        outcomes.append((shared_fingerprint(factory), built(factory).module[1].weight.tolist()))
        assert torch.cuda.get_rng_state().equal(state)
    assert outcomes[0] == outcomes[1]


def test_inference_needs_no_more_memory_than_a_plain_training_step():
    def factory():
        pooling = [nn.AdaptiveAvgPool2d(1), nn.Flatten()]
        return nn.Sequential(nn.Conv2d(1, 32, 1), nn.ReLU(), *pooling, nn.Linear(32, 2))

    images = torch.rand(40, 1, 16, 16)
    samples = Arrays(images.numpy())
    model = settings_of(factory, batch_size=4).build(2, seed=0, public_inputs=samples)
    plain = peak_memory(lambda: factory().to(CUDA)(images[:4].to(CUDA)).sum().backward())
    assert peak_memory(lambda: trainer.predict_proba(model, samples)) < 1.5 * plain


def test_fedproto_pools_deterministically(tmp_path):
    algorithm = {"name": "fedproto", "rounds": 2, "dim": 4}
    result = fit(tmp_path, {"run.deterministic": True}, teachers=Net, algorithm=algorithm)
    assert all(np.isfinite(m.predict_proba(X)).all() for m in result.client_models.values())
