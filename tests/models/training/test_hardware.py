"""Devices, threads, memory settings and data-parallel training."""

import os
import pickle

import numpy as np
import pytest
import torch

from fedkd._utils.compute_settings import RuntimeConfig, default_device, use_runtime
from fedkd._utils.files import read_json
from fedkd.app.run.task_type import make_plan
from fedkd.errors import ModelError, QuorumError, ScenarioError
from fedkd.models import hardware
from fedkd.models.determinism import fork_rng, single_thread
from fedkd.models.hf.transformer import Transformer
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.teachers.frozen import FrozenTeacher
from fedkd.models.training import minibatches, trainer
from fedkd.topics.loss import StudentObjective
from fedkd.topics.method import TopicMethod
from fedkd.topics.model.training import train_network
from tests.end_to_end.small import run, small
from tests.errors import raises
from tests.gpu.device import CUDA, as_default_device, comparable_devices
from tests.models.conftest import LABELS, make, sentences
from tests.topics.synthetic import NUM_TOPICS, VOCAB_SIZE, make_documents, make_settings

TEXTS, LABEL = sentences(41)  # 33 for training: the last batch leaves a second worker idle
LOSS = trainer.hard_label_loss(LABEL)


def train(name, loss=LOSS, **settings):
    """Fine-tune without dropout, whose masks depend on how a batch is split."""
    model = Transformer(name=name, epochs=4, batch_size=8, learning_rate=0.003, **settings)
    built = make(model, TEXTS)
    for layer in built.module.modules():
        if isinstance(layer, torch.nn.Dropout):
            layer.p = 0.0
    return built, trainer.fit(built, TEXTS, loss, model, seed=0).val_loss


@pytest.mark.parametrize(
    ("settings", "variable", "expected"),
    [
        ({}, "", 4),
        ({}, "3,1", 3),
        ({}, "64", 4),
        ({}, "0", 4),
        ({"threads": 2}, "1", 2),
        ({"deterministic": True}, "3", 1),
    ],
)
def test_only_large_models_use_several_threads(settings, variable, expected, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", variable)
    monkeypatch.setattr("joblib.cpu_count", lambda **_: 4)
    with use_runtime(RuntimeConfig(**settings)), single_thread():
        for width, threads in ((1000, expected), (100, 1)):
            with hardware.use_hardware(torch.nn.Linear(width, width, device="meta"), ""):
                assert torch.get_num_threads() == threads
                assert torch.are_deterministic_algorithms_enabled() == ("deterministic" in settings)
    assert not torch.are_deterministic_algorithms_enabled()


def test_default_threads_respect_cpu_affinity(monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0}, raising=False)
    assert hardware.num_threads() == 1


def test_check_refuses_an_unavailable_device(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with raises(ScenarioError, key="run.device", value="cuda"):
        make_plan(small(tmp_path, run={"output_dir": str(tmp_path), "device": "cuda"}))


def test_only_a_ray_process_without_reserved_gpus_falls_back_from_cuda(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with use_runtime(small(tmp_path, run={"backend": "ray", "device": "cuda"}).run):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
        assert default_device().type != "cuda"
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
        with raises(ScenarioError, key="run.device"):
            default_device()


def test_device_is_hashed_and_recorded(tmp_path, completed_run):
    tables = {}, {"threads": 2}, {"device": "cpu"}, {"deterministic": True}
    hashes = [small(tmp_path, run=table).config_hash for table in tables]
    assert hashes[0] == hashes[1] and len(set(hashes)) == 3
    result = read_json(completed_run.result)
    assert result["devices"] == dict.fromkeys(["teachers", "students"], "cpu")


@pytest.mark.slow
def test_out_of_memory_names_the_setting(tiny_bert, tmp_path, monkeypatch):
    def allocate(*_, **__):
        return torch.empty(2**60)

    with raises(ModelError, code="out_of_memory", key="model"):  # The linear probe has no batches.
        train(tiny_bert, allocate)
    monkeypatch.setattr(minibatches, "training_step", allocate)
    with raises(ModelError, code="out_of_memory", key="model.batch_size"):
        train(tiny_bert)
    with raises(QuorumError, mentions="teacher.batch_size"):
        run(small(tmp_path, public=True))


@pytest.mark.slow
def test_out_of_memory_recommends_no_setting_that_is_in_use(tiny_bert, monkeypatch):
    monkeypatch.setattr(minibatches, "training_step", lambda *_, **__: torch.empty(2**60))
    frugal = {"lora_rank": 2, "dtype": "bfloat16", "gradient_checkpointing": True}
    for settings in ({}, frugal):
        with pytest.raises(ModelError) as caught:
            train(tiny_bert, **settings)
        named = {key for key in [*frugal, "run.device"] if key in str(caught.value)}
        assert named == frugal.keys() - settings.keys()


@pytest.mark.slow
@pytest.mark.parametrize("lora_rank", [None, 2])
def test_gradient_checkpointing_recomputes_the_same_gradients(lora_rank, tiny_bert):
    built, losses = train(tiny_bert, gradient_checkpointing=True, lora_rank=lora_rank)
    assert built.module.is_activation_checkpointing
    np.testing.assert_allclose(losses, train(tiny_bert, lora_rank=lora_rank)[1], atol=1e-5)
    assert all(p.grad is not None for p in built.module.parameters() if p.requires_grad)
    copy = pickle.loads(pickle.dumps(built))
    np.testing.assert_allclose(*(trainer.predict_proba(m, TEXTS) for m in (built, copy)), atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_lora_keeps_frozen_weights_in_half_precision(dtype, tiny_bert, tmp_path):
    built, losses = train(tiny_bert, lora_rank=2, dtype=dtype, eval_batch_tokens=10**6)
    kinds = {(p.requires_grad, p.dtype) for p in built.module.parameters()}
    assert kinds == {(True, torch.float32), (False, getattr(torch, dtype))}
    assert losses[-1] != losses[0]
    built.save(tmp_path, LABELS)
    loaded, sizes = load_classifier(tmp_path), []
    loaded.module.register_forward_hook(lambda _, __, output: sizes.append(len(output.logits)))
    probs = trainer.predict_proba(loaded, TEXTS)
    assert (sizes, loaded.module.dtype) == ([41], getattr(torch, dtype))
    np.testing.assert_allclose(probs, trainer.predict_proba(built, TEXTS), atol=0.01)
    (tmp_path / "fedkd.json").unlink()
    frozen = FrozenTeacher(name=str(tmp_path), dtype=dtype, batch_size=30)
    # The loaders take different code paths, whose half-precision rounding depends on the CPU.
    tolerance = torch.finfo(getattr(torch, dtype)).eps
    np.testing.assert_allclose(frozen.predict_raw(TEXTS)[1], probs, atol=tolerance)


@pytest.mark.slow
@pytest.mark.gpu
@comparable_devices()
def test_topic_distillation_matches_across_devices():
    documents, devices = make_documents().select(np.arange(20)), set()
    labels = torch.ones(20, VOCAB_SIZE) / VOCAB_SIZE
    loss = StudentObjective(TopicMethod(), labels, 1, torch.ones(2, 20, NUM_TOPICS))

    def objective(network, output, *batch):
        devices.add(output.mean.device)
        return loss(network, output, *batch)

    def soft_labels():
        network = train_network(make_settings(epochs=2), documents, 0, "", objective=objective)
        return network.word_probs(documents, temperature=1)

    expected = soft_labels()
    devices.clear()
    with as_default_device():
        np.testing.assert_allclose(soft_labels(), expected, rtol=1e-3)
    assert devices == {CUDA}


def test_fork_rng_seeds_and_restores_only_the_chosen_gpu(monkeypatch):
    gpus = [torch.Generator().manual_seed(seed) for seed in (100, 101)]
    monkeypatch.setattr(torch.cuda, "default_generators", gpus)
    monkeypatch.setattr(torch.cuda, "get_rng_state", lambda gpu: gpus[gpu.index].get_state())
    monkeypatch.setattr(
        torch.cuda, "set_rng_state", lambda old, gpu: gpus[gpu.index].set_state(old)
    )
    with fork_rng(7, torch.device("cuda:1")):
        assert [gpu.initial_seed() for gpu in gpus] == [100, 7]
    assert [gpu.initial_seed() for gpu in gpus] == [100, 101]
