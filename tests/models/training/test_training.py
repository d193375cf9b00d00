"""Tests of the training loop: early stopping, the validation split and batching."""

from pathlib import Path

import numpy as np
import pytest
import torch

from fedkd.errors import ModelError
from fedkd.models import saved_classifier
from fedkd.models.base import TrainableModel
from fedkd.models.bow.model import BagOfWords
from fedkd.models.determinism import single_thread
from fedkd.models.featurized import eval_batches, training_batches
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import trainer
from tests.errors import raises
from tests.models.conftest import LABELS, make, sentences

TEXTS, Y_TRUE = sentences(120)


def test_fit_on_hard_labels_generalizes():
    model = BagOfWords(epochs=8)
    texts, truth = sentences(400)
    built = make(model, texts)
    trainer.fit(built, texts, trainer.hard_label_loss(truth), model, seed=0)
    texts, truth = sentences(200, seed=1)
    assert (trainer.predict_proba(built, texts).argmax(axis=1) == truth).mean() > 0.9


def test_fit_converges_to_soft_targets():
    target = torch.from_numpy(np.random.default_rng(0).dirichlet([1, 1, 1], 3)[Y_TRUE]).float()

    def loss(logits: torch.Tensor, indices: torch.Tensor) -> torch.Tensor:
        return -(target[indices] * torch.log_softmax(logits, dim=-1)).sum(dim=-1).mean()

    model = BagOfWords(epochs=50, patience=50)
    built = make(model, TEXTS)
    trainer.fit(built, TEXTS, loss, model, seed=0)
    assert np.abs(trainer.predict_proba(built, TEXTS) - target.numpy()).mean() < 0.05


def test_early_stopping_restores_initial_weights_if_validation_never_improves():
    val_indices = set(
        trainer.train_val_split(len(TEXTS), BagOfWords().validation_fraction, 0)[1].tolist()
    )
    right = trainer.hard_label_loss(Y_TRUE)
    wrong = trainer.hard_label_loss((Y_TRUE + 1) % 3)

    def loss(logits: torch.Tensor, indices: torch.Tensor) -> torch.Tensor:
        return (right if set(indices.tolist()) <= val_indices else wrong)(logits, indices)

    model = BagOfWords(patience=4)
    built = make(model, TEXTS)
    before = trainer.predict_proba(built, TEXTS)
    history = trainer.fit(built, TEXTS, loss, model, seed=0)
    assert history.best_epoch == 0
    assert len(history.val_loss) == 1 + 4
    assert np.array_equal(trainer.predict_proba(built, TEXTS), before)


@pytest.mark.parametrize("retry", [False, True])
def test_retry_recovers_from_overshooting_nearly_uniform_soft_labels(retry):
    targets, model = torch.eye(3)[Y_TRUE] * 0.04 + 0.32, BagOfWords(epochs=30)

    def loss(logits: torch.Tensor, indices: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(logits, targets[indices])

    trainer.fit(built := make(model, TEXTS), TEXTS, loss, model, seed=0, retry=retry)
    assert (np.mean(trainer.predict_proba(built, TEXTS).argmax(axis=1) == Y_TRUE) > 0.8) == retry


def test_fit_restores_best_weights_after_nan_loss():
    calls = 0

    def loss(logits: torch.Tensor, indices: torch.Tensor) -> torch.Tensor:
        nonlocal calls
        calls += 1
        broken = float("nan") if calls > 12 else 0.0
        return trainer.hard_label_loss(Y_TRUE)(logits, indices) + broken * logits.sum()

    model = BagOfWords(batch_size=32)
    built = make(model, TEXTS)
    history = trainer.fit(built, TEXTS, loss, model, seed=0)
    assert np.isnan(history.val_loss[-1])
    assert history.best_epoch > 0
    assert np.isfinite(trainer.predict_proba(built, TEXTS)).all()


def test_fit_rejects_non_finite_initial_loss():
    built = make(BagOfWords(), TEXTS)
    with raises(ModelError, code="non_finite_loss"):
        trainer.fit(built, TEXTS, lambda z, _: z.sum() * float("nan"), BagOfWords(), seed=0)


def test_hard_label_loss_rejects_unlabeled_samples():
    with raises(ModelError, code="unlabeled_samples", value=2):
        trainer.hard_label_loss(np.array([0, -1, 1, -1]))


def test_fit_passes_dataset_indices_and_never_trains_on_validation_set():
    seen: list[int] = []
    right = trainer.hard_label_loss(Y_TRUE)

    def loss(logits: torch.Tensor, indices: torch.Tensor) -> torch.Tensor:
        assert indices.dtype == torch.int64
        assert logits.dtype == torch.float32
        if logits.requires_grad:
            seen.extend(indices.tolist())
        return right(logits, indices)

    history = trainer.fit(make(BagOfWords(), TEXTS), TEXTS, loss, BagOfWords(epochs=1), seed=5)
    indices, val_indices = trainer.train_val_split(len(TEXTS), BagOfWords().validation_fraction, 5)
    assert sorted(seen) == indices.tolist()
    assert (history.num_train, history.num_val) == (len(indices), len(val_indices))


@pytest.mark.parametrize("count", [1, 3, 4, 7, 10, 40, 100, 1000])
@pytest.mark.parametrize("fraction", [0.01, 0.12, 0.99])
def test_train_val_split_is_disjoint_unless_dataset_is_tiny(count: int, fraction: float):
    indices, val_indices = trainer.train_val_split(count, fraction, 0)
    assert len(indices) and len(val_indices)
    if count < 4:
        assert indices.tolist() == val_indices.tolist() == list(range(count))
    else:
        assert sorted([*indices, *val_indices]) == list(range(count))
        assert len(val_indices) >= min(8, count // 4)


def test_training_batches_cover_each_sample_once_and_group_by_length():
    lengths = np.random.default_rng(0).integers(1, 200, 1000)
    indices = np.arange(0, 1000, 2)
    for sample_lengths in (None, lengths):
        rngs = [np.random.default_rng(seed) for seed in (1, 1, 2)]
        first, again, other = (
            [batch.tolist() for batch in training_batches(indices, sample_lengths, 16, rng)]
            for rng in rngs
        )
        assert sorted(index for batch in first for index in batch) == indices.tolist()
        assert first == again != other
    spread = [np.ptp(lengths[batch]) for batch in first]
    assert np.mean(spread) < 0.2 * np.ptp(lengths)


def test_eval_batches_are_sorted_by_decreasing_length():
    lengths = np.array([3, 9, 1, 9, 4])
    batches = list(eval_batches(np.arange(5), lengths, 2))
    assert [batch.tolist() for batch in batches] == [[1, 3], [4, 0], [2]]


def test_single_thread_restores_thread_count():
    threads = torch.get_num_threads()
    with single_thread():
        assert torch.get_num_threads() == 1
    assert torch.get_num_threads() == threads


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["transformer", "encoder"])
def test_cpu_dtype_defaults_to_float32_and_bfloat16_is_close(
    kind: str, tiny_bert: str, tmp_path: Path
):
    small = {
        "num_layers": 1,
        "hidden_size": 16,
        "num_heads": 2,
        "vocab_size": 300,
        "max_length": 16,
    }
    predictions = {}
    for precision in (None, "float32", "bfloat16"):
        model: TrainableModel = Transformer(dtype=precision, max_steps=3, **small)
        if kind == "encoder":
            model = EncoderModel(name=tiny_bert, dtype=precision, max_steps=3)
        built = make(model, TEXTS)
        trainer.fit(built, TEXTS, trainer.hard_label_loss(Y_TRUE), model, seed=0)
        predictions[precision] = trainer.predict_proba(built, TEXTS)
        built.save(tmp_path / str(precision), LABELS)
        loaded = saved_classifier.load_classifier(tmp_path / str(precision))
        np.testing.assert_array_equal(trainer.predict_proba(loaded, TEXTS), predictions[precision])
    np.testing.assert_array_equal(predictions["float32"], predictions[None])
    assert 0 < np.abs(predictions["bfloat16"] - predictions[None]).max() < 0.05
