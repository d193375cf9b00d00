"""A client's own model learns from labels, added losses and soft labels, but no rare words."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import Tensor

from fedkd.algorithms import ClientModel
from fedkd.data.types.text import Texts
from fedkd.errors import ArgumentError, ModelError
from fedkd.generators.perturbation import Perturbation
from fedkd.models.bow.model import BagOfWords
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import trainer
from fedkd.pipeline.local_data import LocalData
from tests.errors import raises
from tests.tiny_bert import write_tiny_bert

QUERIES = Texts(["bad", "good"])


def make(folder, name="ada", hidden_size=32, learning_rate=0.02):
    texts = Texts([f"bad {name}", *(f"{('bad', 'good')[row % 2]} {row}" for row in range(1, 12))])
    data = LocalData(texts, np.arange(12) % 2, Perturbation(), (), 2, holds_out=False)
    settings = BagOfWords(hidden_size=hidden_size, learning_rate=learning_rate)
    return ClientModel(settings, data, ["no", "yes"], folder / "model", 0)


def test_added_loss_trains_the_features_of_each_class(tmp_path):
    model = make(tmp_path, learning_rate=0.01)  # Larger steps can switch off all ReLUs of a class.
    model.train(150, lambda b: 50 * (b.features.mean(dim=1) - 2 - b.labels).square().mean())
    assert model.embeddings().mean(axis=1) == pytest.approx(2 + model.labels, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("hidden_size", [0, 32])
def test_saved_model_continues_on_soft_labels(tmp_path, hidden_size):
    first = make(tmp_path, hidden_size=hidden_size)
    first.train(10)
    first.save(first.folder)
    model = replace(first, seed=1)
    model.distill(QUERIES[:0], np.empty((0, 2)), 5)
    assert np.array_equal(model.logits(), first.logits())
    assert model.logits(QUERIES).argmax(axis=1).tolist() == [0, 1]
    model.distill(QUERIES, [[0.1, 0.9], [0.9, 0.1]], 150)
    assert model.logits(QUERIES).argmax(axis=1).tolist() == [1, 0]
    with raises(ArgumentError, key="probs", value=(2,)):
        model.distill(QUERIES, [0, 1], 1)


def test_word_of_one_person_has_no_effect(tmp_path):
    one, other = (make(tmp_path, name) for name in ("ada", "zoe"))
    for model in (one, other):
        model.train(5)
    for inputs in (None, Texts(["ada", "zoe"])):
        assert np.array_equal(one.logits(inputs), other.logits(inputs))


def test_boolean_mask_selects_queries():
    assert list(QUERIES[np.array([False, True])]) == ["good"]
    assert list(QUERIES[[False, False]]) == []
    with pytest.raises(IndexError):
        QUERIES[[True]]


def test_logits_are_refused_as_soft_labels(tmp_path):
    with raises(ArgumentError, key="probs", value=-2):
        make(tmp_path).distill(QUERIES, [[-2, 3], [1, 0]], 1)


def test_added_loss_must_be_a_scalar(tmp_path):
    with raises(ArgumentError, key="added_loss", value=(2,)):
        make(tmp_path).train(1, lambda batch: batch.logits.mean(dim=0))


@pytest.mark.parametrize("detach", [Tensor.item, Tensor.detach])
def test_added_loss_needs_a_gradient_unless_it_is_zero(tmp_path, detach):
    make(tmp_path).train(1, lambda batch: detach(0 * batch.logits.sum()))
    with raises(ArgumentError, key="added_loss", code="no_gradient"):
        make(tmp_path).train(1, lambda batch: detach(batch.logits.exp().mean()))


def record_batches(model, epochs=1):
    """Train, and return the labels of each batch that the added loss saw, with a random draw."""
    seen = []

    def record(batch):
        assert batch.logits.requires_grad
        seen.append((batch.labels.tolist(), torch.rand(1).item()))
        return 0 * batch.logits.sum()

    model.train(epochs, record)
    return seen


def test_training_calls_draw_different_batches_reproducibly(tmp_path):
    model, twin = make(tmp_path), make(tmp_path)
    (first,), (second,) = record_batches(model), record_batches(model)
    assert first[0] != second[0] and first[1] != second[1]
    assert record_batches(twin) + record_batches(twin) == [first, second]


@pytest.mark.parametrize("is_pretrained", [False, True])
def test_added_loss_sees_each_sample_once_per_epoch(tmp_path, is_pretrained):
    model = make(tmp_path)
    if is_pretrained:  # Its new head is first fitted by a linear probe.
        model = replace(model, settings=Transformer(name=write_tiny_bert(tmp_path, ["bad good"])))
    assert sum(len(labels) for labels, _ in record_batches(model, epochs=2)) == 2 * 12


def test_probe_is_tuned_on_other_people_than_it_is_fitted_on(tmp_path, monkeypatch):
    people = np.arange(60) // 3
    texts = Texts(["bad", "good"] * 30)
    data = LocalData(texts, np.arange(60) % 2, Perturbation(), list(map(str, people)), 2)
    settings = Transformer(name=write_tiny_bert(tmp_path, ["bad good"]))
    model = replace(make(tmp_path), settings=settings, data=data)
    monkeypatch.setattr(trainer, "reindex", select := Mock(wraps=trainer.reindex))
    model.train(1)
    train, _ = data.split
    _, fitted = select.call_args_list[0].args
    assert len(fitted) < len(train) < len(people)
    assert set(people[train[fitted]]).isdisjoint(people[np.delete(train, fitted)])
    replace(model).distill(texts[:12], np.eye(2)[[0, 1] * 6], 1)  # Queries belong to no one.


def test_finite_loss_with_a_nan_gradient_is_an_error(tmp_path):
    with raises(ModelError, code="diverged"):
        make(tmp_path).train(1, lambda batch: (0 * batch.logits).sum().sqrt())
