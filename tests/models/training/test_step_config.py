"""Tests of LoRA, warmup, gradient accumulation and clipping."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fedkd.models import saved_classifier as classifier
from fedkd.models.base import StepConfig
from fedkd.models.determinism import single_thread
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import minibatches, trainer
from fedkd.models.training.optimizer import Optimizer
from tests.models.conftest import LABELS, make, sentences

TEXTS, Y_TRUE = sentences(24)


@pytest.mark.slow
def test_lora_trains_only_adapters_and_head_and_saves_merged_weights(
    tiny_bert: str, tmp_path: Path
) -> None:
    pytest.importorskip("peft")
    model = Transformer(name=tiny_bert, lora_rank=2, max_steps=4, learning_rate=0.01)
    built, plain = make(model, TEXTS), make(Transformer(name=tiny_bert), TEXTS)
    np.testing.assert_allclose(
        trainer.predict_proba(built, TEXTS), trainer.predict_proba(plain, TEXTS)
    )
    before = {name: p.clone() for name, p in built.module.named_parameters()}
    trainer.fit(built, TEXTS, trainer.hard_label_loss(Y_TRUE), model, seed=0)
    changed = {n for n, p in built.module.named_parameters() if not torch.equal(p, before[n])}
    assert changed and all("lora" in name or "classifier" in name for name in changed)
    probs = trainer.predict_proba(built, TEXTS)
    built.save(tmp_path, LABELS)
    loaded = classifier.load_classifier(tmp_path)
    assert not any("lora" in name for name, _ in loaded.module.named_parameters())
    np.testing.assert_allclose(trainer.predict_proba(loaded, TEXTS), probs, atol=1e-5)


def test_learning_rate_warms_up_and_decays_linearly() -> None:
    rates = [StepConfig(warmup_ratio=0.4).lr_scale(step, 10) for step in range(10)]
    np.testing.assert_allclose(rates, [0.2, 0.4, 0.6, 0.8, 1, 5 / 6, 4 / 6, 3 / 6, 2 / 6, 1 / 6])
    assert {StepConfig().lr_scale(step, 10) for step in range(10)} == {1.0}


def test_gradient_accumulation_matches_full_batch() -> None:
    def gradient(**settings: Any) -> torch.Tensor:
        model = Transformer(num_layers=1, hidden_size=16, vocab_size=300, max_steps=1, **settings)
        classifier = make(model, TEXTS)  # in evaluation mode, so without dropout
        optimizer = Optimizer(classifier.module, model.peak_learning_rate, model.weight_decay)
        loss, inputs = trainer.hard_label_loss(Y_TRUE), classifier.featurize(TEXTS)
        indices = np.arange(len(TEXTS))
        minibatches.training_step(
            classifier, inputs, loss, indices, optimizer, step_config=model.step_config
        )
        grads = [p.grad.flatten() for p in classifier.module.parameters() if p.grad is not None]
        return torch.cat(grads)

    with single_thread():
        full_batch = gradient()
        torch.testing.assert_close(gradient(num_microbatches=5), full_batch, atol=1e-6, rtol=1e-4)
    assert float(full_batch.norm()) > 0.002
