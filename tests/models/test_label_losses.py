"""What teachers learn by, and how a large one takes its steps."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import ot
import pytest
import torch

from fedkd.errors import ModelError, ScenarioError
from fedkd.models import classifier, parse_model
from fedkd.models.base import StepConfig
from fedkd.models.bow.config import BagOfWords
from fedkd.models.determinism import single_thread
from fedkd.models.hf.transformer import Transformer
from fedkd.scenario.config import ModelSpec
from fedkd.training import trainer
from fedkd.training.label_losses import supervised_loss

from .conftest import LABELS, make, sentences

TEXTS, TRUTH = sentences(24)
LINE = np.abs(np.subtract.outer(np.arange(3.0), np.arange(3.0)))
ROWS = torch.arange(len(TRUTH))
LOGITS = torch.randn(len(TRUTH), 3, generator=torch.Generator().manual_seed(1))


def test_the_cost_of_transport_to_a_label_is_that_of_an_exact_solver() -> None:
    loss = supervised_loss(TRUTH, BagOfWords(loss="transport"), LINE)(LOGITS, ROWS)
    probs = torch.softmax(LOGITS.double(), 1).numpy()
    exact = [ot.emd2(p, np.eye(3)[y], LINE) for p, y in zip(probs, TRUTH, strict=True)]
    assert float(loss) == pytest.approx(np.mean(exact), rel=1e-5)
    with pytest.raises(ModelError, match="ground cost"):
        supervised_loss(TRUTH, BagOfWords(loss="transport"), np.array(()))


@pytest.mark.parametrize("kind", ["cross-entropy", "transport"])
def test_with_class_weights_each_label_has_the_same_part_of_the_loss(kind: Any) -> None:
    plain = supervised_loss(TRUTH, BagOfWords(loss=kind), LINE)
    by_label = [plain(LOGITS[y == TRUTH], ROWS[y == TRUTH]) for y in range(3)]
    balanced = supervised_loss(TRUTH, BagOfWords(loss=kind, balance_classes=True), LINE)(
        LOGITS, ROWS
    )
    assert float(balanced) == pytest.approx(float(sum(by_label)) / 3, rel=1e-5)


def test_subclasses_are_learned_by_cross_entropy_alone() -> None:
    with pytest.raises(ScenarioError, match=r"teacher\.num_subclasses=2 to be absent beside loss"):
        parse_model(ModelSpec(num_subclasses=2, loss="transport"), "teacher")


@pytest.mark.slow
def test_lora_trains_the_head_and_small_changes_and_saves_them_merged(
    tiny_bert: str, tmp_path: Path
) -> None:
    pytest.importorskip("peft")
    model = Transformer(name=tiny_bert, lora_rank=2, max_steps=4, learning_rate=0.01)
    built, plain = make(model, TEXTS), make(Transformer(name=tiny_bert), TEXTS)
    np.testing.assert_allclose(
        trainer.predict_proba(built, TEXTS), trainer.predict_proba(plain, TEXTS)
    )
    before = {name: p.clone() for name, p in built.module.named_parameters()}
    trainer.fit(built, TEXTS, trainer.hard_label_loss(TRUTH), model, seed=0)
    changed = {n for n, p in built.module.named_parameters() if not torch.equal(p, before[n])}
    assert changed and all("lora" in name or "classifier" in name for name in changed)
    probs = trainer.predict_proba(built, TEXTS)
    built.save(tmp_path, LABELS)
    loaded = classifier.load_classifier(tmp_path)
    assert not any("lora" in name for name, _ in loaded.module.named_parameters())
    np.testing.assert_allclose(trainer.predict_proba(loaded, TEXTS), probs, atol=1e-5)


def test_the_rate_rises_and_falls_in_a_line() -> None:
    rates = [StepConfig(warmup_ratio=0.4).lr_scale(step, 10) for step in range(10)]
    np.testing.assert_allclose(rates, [0.2, 0.4, 0.6, 0.8, 1, 5 / 6, 4 / 6, 3 / 6, 2 / 6, 1 / 6])
    assert {StepConfig().lr_scale(step, 10) for step in range(10)} == {1.0}


def test_parts_of_a_batch_add_up_to_its_gradient_and_clipping_shortens_it() -> None:
    def gradient(**settings: Any) -> torch.Tensor:
        model = Transformer(num_layers=1, hidden_size=16, vocab_size=300, max_steps=1, **settings)
        classifier = make(model, TEXTS)  # in evaluation mode, so without dropout
        optimizer = trainer.make_optimizer(classifier.module, model)
        loss, inputs = trainer.hard_label_loss(TRUTH), classifier.featurize(TEXTS)
        rows = np.arange(len(TEXTS))
        trainer.training_step(
            classifier, inputs, loss, rows, optimizer, step_config=model.step_config
        )
        grads = [p.grad.flatten() for p in classifier.module.parameters() if p.grad is not None]
        return torch.cat(grads)

    with single_thread():
        whole = gradient()
        torch.testing.assert_close(gradient(num_microbatches=5), whole, atol=1e-6, rtol=1e-4)
        clipped = gradient(max_grad_norm=0.001)
    assert float(clipped.norm()) == pytest.approx(0.001, rel=1e-3)
    assert float(whole.norm()) > 0.002
