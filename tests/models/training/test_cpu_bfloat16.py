"""Training in bfloat16 on CPUs that have instructions for it. Other CPUs emulate them here."""

import numpy as np
import pytest
import torch

from fedkd._utils.compute_settings import RuntimeConfig, use_runtime
from fedkd.models.hf import classifier
from fedkd.models.hf.transformer import Transformer
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training import trainer
from tests.models.conftest import LABELS, make, sentences

TEXTS, LABEL = sentences(24)
LOSS = trainer.hard_label_loss(LABEL)


@pytest.fixture
def use_cpu(monkeypatch):
    monkeypatch.setattr(classifier, "MIN_BFLOAT16_WIDTH", 32)
    monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: True)
    return lambda **flags: monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: flags)


def train(name, **settings):
    """Return the classifier, and the types of its logits in training steps and in predictions."""
    built = make(model := Transformer(name=name, max_steps=4, **settings), TEXTS)
    dtypes = {True: set(), False: set()}
    built.module.register_forward_hook(
        lambda _, __, output: dtypes[torch.is_grad_enabled()].add(output.logits.dtype)
    )
    trainer.fit(built, TEXTS, LOSS, model, seed=0)
    return built, (dtypes[True], dtypes[False])


@pytest.mark.parametrize(
    ("flags", "settings", "expected"),
    [
        ({"avx512_bf16": True}, {}, torch.bfloat16),
        ({"amx_bf16": True}, {"frozen_layers": 1}, torch.bfloat16),
        ({"bf16": True}, {}, torch.bfloat16),
        ({"avx512_f": True, "avx512_bf16": False}, {}, torch.float32),
        ({"avx512_bf16": True}, {"dtype": "float32"}, torch.float32),
    ],
)
def test_only_training_steps_use_the_instructions(tiny_bert, use_cpu, flags, settings, expected):
    use_cpu(**flags)
    built, dtypes = train(tiny_bert, **settings)
    assert dtypes == ({expected}, {torch.float32})
    assert {weight.dtype for weight in built.module.parameters()} == {torch.float32}


def test_deterministic_runs_and_narrow_networks_keep_float32(tiny_bert, use_cpu, monkeypatch):
    use_cpu(avx512_bf16=True)
    with use_runtime(RuntimeConfig(deterministic=True)):
        assert train(tiny_bert)[1][0] == {torch.float32}
    monkeypatch.setattr(classifier, "MIN_BFLOAT16_WIDTH", 33)
    assert train(tiny_bert)[1][0] == {torch.float32}


def test_saved_student_predicts_the_same_on_every_cpu(tiny_bert, use_cpu, tmp_path):
    use_cpu(avx512_bf16=True)
    built, _ = train(tiny_bert)
    built.save(tmp_path, LABELS)
    probs = trainer.predict_proba(load_classifier(tmp_path), TEXTS)
    use_cpu()
    np.testing.assert_array_equal(trainer.predict_proba(load_classifier(tmp_path), TEXTS), probs)
    np.testing.assert_allclose(trainer.predict_proba(train(tiny_bert)[0], TEXTS), probs, atol=0.05)
