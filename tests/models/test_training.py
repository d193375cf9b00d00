"""Laws of the training loop: early stopping, held-out rows, batches."""

from __future__ import annotations

import itertools
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from fedkd.errors import ModelError
from fedkd.models import classifier
from fedkd.models.base import TrainableModel
from fedkd.models.bow.config import BagOfWords
from fedkd.models.determinism import single_thread
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.transformer import Transformer
from fedkd.models.inputs import eval_batches, training_batches
from fedkd.models.mlp.config import MLP
from fedkd.training import trainer

from .conftest import LABELS, make, sentences

TEXTS, TRUTH = sentences(120)


def test_a_teacher_learns_what_its_texts_show():
    model = BagOfWords(epochs=8)
    texts, truth = sentences(400)
    built = make(model, texts)
    trainer.fit(built, texts, trainer.hard_label_loss(truth), model, seed=0)
    texts, truth = sentences(200, seed=1)
    assert (trainer.predict_proba(built, texts).argmax(axis=1) == truth).mean() > 0.9


def test_a_student_comes_close_to_soft_targets():
    target = torch.from_numpy(np.random.default_rng(0).dirichlet([1, 1, 1], 3)[TRUTH]).float()

    def loss(logits: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
        return -(target[rows] * torch.log_softmax(logits, dim=-1)).sum(dim=-1).mean()

    model = BagOfWords(epochs=50, patience=50)
    built = make(model, TEXTS)
    trainer.fit(built, TEXTS, loss, model, seed=0)
    assert np.abs(trainer.predict_proba(built, TEXTS) - target.numpy()).mean() < 0.05


def test_a_loss_that_only_rises_leaves_the_untrained_model():
    held = set(trainer.train_val_split(len(TEXTS), BagOfWords().validation_fraction, 0)[1].tolist())
    right = trainer.hard_label_loss(TRUTH)
    wrong = trainer.hard_label_loss((TRUTH + 1) % 3)

    def loss(logits: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
        return (right if set(rows.tolist()) <= held else wrong)(logits, rows)

    model = BagOfWords(patience=4)
    built = make(model, TEXTS)
    before = trainer.predict_proba(built, TEXTS)
    history = trainer.fit(built, TEXTS, loss, model, seed=0)
    assert history.best_epoch == 0
    assert len(history.val_loss) == 1 + 4
    assert np.array_equal(trainer.predict_proba(built, TEXTS), before)


def test_a_loss_that_breaks_midway_keeps_the_best_weights_before():
    calls = 0

    def loss(logits: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
        nonlocal calls
        calls += 1
        broken = float("nan") if calls > 12 else 0.0
        return trainer.hard_label_loss(TRUTH)(logits, rows) + broken * logits.sum()

    model = BagOfWords(batch_size=32)
    built = make(model, TEXTS)
    history = trainer.fit(built, TEXTS, loss, model, seed=0)
    assert np.isnan(history.val_loss[-1])
    assert history.best_epoch > 0
    assert np.isfinite(trainer.predict_proba(built, TEXTS)).all()


@pytest.mark.parametrize("steps", [None, 7])
def test_the_parts_of_an_epoch_are_timed(steps, monkeypatch):
    """By a clock that moves a second whenever it is read."""
    clock = itertools.count()
    monkeypatch.setattr(trainer, "time", SimpleNamespace(perf_counter=lambda: next(clock)))
    model = MLP(
        hidden_sizes=(8,), batch_size=40, epochs=2, validation_fraction=1 / 3, max_steps=steps
    )

    def loss(logits: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
        return trainer.hard_label_loss(TRUTH)(logits, rows)

    vectors = [f"{number} {number % 3}" for number in range(len(TEXTS))]
    history = trainer.fit(make(model, vectors), vectors, loss, model, seed=0)
    batches = 2 if steps is None else 3
    parts = ("forward", "loss", "backward", "step")
    assert history.seconds == pytest.approx(dict.fromkeys(parts, batches))


def test_targets_that_are_not_numbers_are_refused_at_the_start():
    built = make(BagOfWords(), TEXTS)
    with pytest.raises(ModelError, match="held-out loss=nan to be finite"):
        trainer.fit(built, TEXTS, lambda z, _: z.sum() * float("nan"), BagOfWords(), seed=0)


def test_unknown_labels_are_refused():
    with pytest.raises(ModelError, match="rows without a label=2"):
        trainer.hard_label_loss(np.array([0, -1, 1, -1]))


def test_the_loss_sees_rows_of_the_whole_set_and_never_trains_on_the_held_out():
    seen: list[int] = []
    right = trainer.hard_label_loss(TRUTH)

    def loss(logits: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
        assert rows.dtype == torch.int64
        assert logits.dtype == torch.float32
        if logits.requires_grad:
            seen.extend(rows.tolist())
        return right(logits, rows)

    history = trainer.fit(make(BagOfWords(), TEXTS), TEXTS, loss, BagOfWords(epochs=1), seed=5)
    rows, held = trainer.train_val_split(len(TEXTS), BagOfWords().validation_fraction, 5)
    assert sorted(seen) == rows.tolist()
    assert (history.num_train, history.num_val) == (len(rows), len(held))


@pytest.mark.parametrize("count", [1, 3, 4, 7, 10, 40, 100, 1000])
@pytest.mark.parametrize("share", [0.01, 0.12, 0.99])
def test_held_out_rows_are_apart_and_few(count: int, share: float):
    rows, held = trainer.train_val_split(count, share, 0)
    assert len(rows) and len(held)
    if count < 4:
        assert rows.tolist() == held.tolist() == list(range(count))
    else:
        assert sorted([*rows, *held]) == list(range(count))
        assert len(held) >= min(8, count // 4)


def test_training_batches_hold_every_row_once_and_rows_of_like_length():
    lengths = np.random.default_rng(0).integers(1, 200, 1000)
    rows = np.arange(0, 1000, 2)
    for known in (None, lengths):
        draws = [np.random.default_rng(seed) for seed in (1, 1, 2)]
        first, again, other = (
            [batch.tolist() for batch in training_batches(rows, known, 16, draw)] for draw in draws
        )
        assert sorted(row for batch in first for row in batch) == rows.tolist()
        assert first == again != other
    spread = [np.ptp(lengths[batch]) for batch in first]
    assert np.mean(spread) < 0.2 * np.ptp(lengths)


def test_reading_batches_go_from_long_to_short():
    lengths = np.array([3, 9, 1, 9, 4])
    batches = list(eval_batches(np.arange(5), lengths, 2))
    assert [batch.tolist() for batch in batches] == [[1, 3], [4, 0], [2]]


def test_one_thread_is_given_back():
    threads = torch.get_num_threads()
    with single_thread():
        assert torch.get_num_threads() == 1
    assert torch.get_num_threads() == threads


@pytest.mark.parametrize("kind", ["transformer", "encoder"])
def test_bfloat16_is_near_and_float32_is_what_a_cpu_does_anyway(
    kind: str, tiny_bert: str, tmp_path: Path
):
    small = {
        "num_layers": 1,
        "hidden_size": 16,
        "num_heads": 2,
        "vocab_size": 300,
        "max_length": 16,
    }
    answers = {}
    for precision in (None, "float32", "bfloat16"):
        model: TrainableModel = Transformer(dtype=precision, max_steps=3, **small)
        if kind == "encoder":
            model = EncoderModel(name=tiny_bert, dtype=precision, max_steps=3)
        built = make(model, TEXTS)
        trainer.fit(built, TEXTS, trainer.hard_label_loss(TRUTH), model, seed=0)
        answers[precision] = trainer.predict_proba(built, TEXTS)
        built.save(tmp_path / str(precision), LABELS)
        loaded = classifier.load_classifier(tmp_path / str(precision))
        np.testing.assert_array_equal(trainer.predict_proba(loaded, TEXTS), answers[precision])
    np.testing.assert_array_equal(answers["float32"], answers[None])
    assert 0 < np.abs(answers["bfloat16"] - answers[None]).max() < 0.05
