"""Tests of full-batch L-BFGS for linear models, and of the shortcuts for small clients."""

import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn

import fedkd
from fedkd.errors import ModelError, ScenarioError
from fedkd.models import parse_model
from fedkd.models.bow.model import BagOfWords
from fedkd.models.featurized import Subset
from fedkd.models.spec import ModelSpec
from fedkd.models.training import feature_matrices, linear, minibatches, trainer
from fedkd.models.vision.cnn import CNN
from tests.errors import raises
from tests.logistic import logistic_regression
from tests.models.conftest import make, sentences

TEXTS, Y_TRUE = sentences(120)
LOSS = trainer.hard_label_loss(Y_TRUE)


def fitted(model, loss=LOSS):
    built = make(model, TEXTS)
    history = trainer.fit(built, TEXTS, loss, model, seed=0)
    return trainer.predict_proba(built, TEXTS), history


@pytest.mark.parametrize("chunk_logits", [100, 10_000])
def test_lbfgs_matches_scikit_learn(chunk_logits, monkeypatch):
    monkeypatch.setattr(linear, "MAX_CHUNK_LOGITS", chunk_logits)
    monkeypatch.setattr(linear, "TOLERANCE", 1e-6)
    model = BagOfWords(l2_strength=2).without_validation(len(TEXTS))
    features = make(model, TEXTS).featurize(TEXTS).matrix.toarray()
    # The bias is penalized like the weight of a constant feature.
    features = np.c_[features - features.mean(axis=0), np.full(len(TEXTS), 0.1)]
    oracle = logistic_regression(C=3 / 2, fit_intercept=False, tol=1e-8).fit(features, Y_TRUE)
    np.testing.assert_allclose(fitted(model)[0], oracle.predict_proba(features), atol=2e-3)


@pytest.mark.parametrize("initial_std", [0, 0.3])
@pytest.mark.parametrize(("num_rare_words", "max_outputs"), [(0, 4), (0, 0), (20, 4)])
def test_sparse_shortcuts_do_not_change_the_weights(
    initial_std, num_rare_words, max_outputs, monkeypatch
):
    rare = [" ".join(f"{i}w{j % 15}" for j in range(num_rare_words)) for i in range(120)]
    texts = [f"{text} {words}" for text, words in zip(TEXTS, rare, strict=True)]
    monkeypatch.setattr(feature_matrices, "MAX_OUTPUTS_WITHOUT_TRANSPOSING", max_outputs)
    model = BagOfWords(max_steps=8)

    def weights():
        built = make(model, texts)
        built.module.weight.normal_(0, initial_std, generator=torch.Generator().manual_seed(0))
        trainer.fit(built, texts, LOSS, model, seed=0)
        return built.module.state_dict()

    monkeypatch.setattr(linear, "MAX_CHUNK_LOGITS", 100)
    merged = weights()
    monkeypatch.setattr(
        linear, "feature_matrix", lambda network, *batch: network.features(*batch).to_dense()
    )
    torch.testing.assert_close(merged, weights(), atol=1e-2, rtol=0)


@pytest.mark.parametrize("pull", [0, 0.1])
def test_two_classes_share_a_product_only_if_their_gradients_are_opposite(pull, monkeypatch):
    model = BagOfWords(max_steps=8)
    cross_entropy = trainer.hard_label_loss(Y_TRUE % 2)

    def loss(logits, indices):
        return cross_entropy(logits, indices) + pull * logits[:, 0].square().mean()

    def logits():
        built = model.build(2, seed=0, fit_inputs=TEXTS)
        trainer.fit(built, TEXTS, loss, model, seed=0)
        return trainer.predict_logits(built, TEXTS)

    shared = logits()
    monkeypatch.setattr(linear._Solver, "_has_opposite_errors", lambda _: False)
    np.testing.assert_allclose(shared, logits(), atol=1e-2)


def test_subset_of_sparse_inputs_gives_the_weights_of_its_texts():
    model = BagOfWords(max_steps=8)
    rows = np.arange(100, 20, -1)
    viewed, selected = make(model, TEXTS), make(model, TEXTS)
    loss = trainer.reindex(LOSS, rows)
    trainer.fit(viewed, Subset(viewed.featurize(TEXTS), rows), loss, model, seed=0)
    trainer.fit(selected, [TEXTS[row] for row in rows], loss, model, seed=0)
    torch.testing.assert_close(viewed.module.state_dict(), selected.module.state_dict())


def test_history_ends_at_the_validation_loss_of_the_returned_weights():
    probs, history = fitted(BagOfWords())
    held_out = trainer.validation_indices(len(TEXTS), BagOfWords(), 0)
    nll = -np.log(probs[held_out, Y_TRUE[held_out]]).mean()
    assert history.val_loss[history.best_epoch] == pytest.approx(nll, abs=1e-4)
    assert nll < history.val_loss[0] / 2


def test_lbfgs_moves_where_its_default_first_step_would_be_below_the_rounding_error():
    model = BagOfWords(l2_strength=1e-9).without_validation(len(TEXTS))
    built = make(model, TEXTS)
    inputs = built.featurize(TEXTS)

    def faint(logits, indices):
        return 10 + 1e-3 * LOSS(logits, indices)

    assert linear.fit_linear(built, inputs, faint, np.arange(120), model, val_loss_fn=float)
    assert trainer.mean_loss(built, inputs, LOSS, np.arange(120)) < 0.1


def test_stalled_line_search_falls_back_to_minibatches():
    def flat_above_batch_size(logits, indices):
        loss = LOSS(logits, indices)
        return loss if len(indices) <= 64 else loss - loss.detach()

    probs, _ = fitted(BagOfWords().without_validation(len(TEXTS)), flat_above_batch_size)
    assert (probs.argmax(axis=1) == Y_TRUE).mean() > 0.9


def test_lbfgs_warns_at_its_iteration_limit(monkeypatch):
    monkeypatch.setattr(linear, "MAX_LBFGS_ITERATIONS", 2)
    assert [warning.code for warning in fitted(BagOfWords())[1].warnings] == [
        "solver_not_converged"
    ]


def test_lbfgs_refuses_a_loss_that_is_not_finite():
    with raises(ModelError, code="non_finite_loss"):
        fitted(BagOfWords(), lambda logits, _: logits.sum() * np.nan)


@pytest.mark.parametrize("key", ["epochs", "batch_size", "hidden_size"])
def test_minibatch_settings_are_never_ignored(key):
    assert BagOfWords(**{key: 2}).solver == "sgd"
    with raises(ScenarioError, key=f"student.{key}"):
        parse_model(ModelSpec(solver="lbfgs", **{key: 2}), "student")
    with raises(ScenarioError, key="student.l2_strength"):
        parse_model(ModelSpec(l2_strength=3, **{key: 2}), "student")


@pytest.mark.parametrize("model", [BagOfWords(), CNN()])
def test_only_small_clients_with_the_default_schedule_train_on_all_their_data(model):
    assert not len(trainer.validation_indices(250, model.for_client(250, 3), 0))
    assert len(trainer.validation_indices(5000, model.for_client(5000, 3), 0))
    assert type(model)(validation_fraction=0.2).for_client(250, 3).max_steps is None


@pytest.mark.parametrize("hidden_size", [0, 4])
def test_single_class_needs_no_training(hidden_size):
    built = make(BagOfWords(hidden_size=hidden_size), TEXTS)
    assert not linear.fit_single_class(built, Y_TRUE)
    assert linear.fit_single_class(built, np.full(5, 2))
    assert trainer.predict_proba(built, TEXTS)[:, 2].min() > 0.99


@pytest.mark.parametrize(("scale", "offset"), [(1, 0), (1e-4, 0), (50, -70)])
def test_early_stopping_ignores_negligible_gains(scale, offset):
    losses = np.array([1, 0.5, 0.1, 0.0999, 0.0998, 0.0997]) * scale + offset
    assert minibatches.last_gain(losses) == 2
    assert minibatches.last_gain([*losses, 0.09 * scale + offset]) == 6


def test_student_trains_inside_the_callers_autocast():
    rng = np.random.default_rng(0)
    label = rng.integers(0, 4, 200)
    inputs = (2 * np.eye(4)[label] + rng.normal(0, 0.3, (200, 4))).astype(np.float32)
    torch.manual_seed(0)
    student = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 4))
    with torch.autocast("cpu", torch.bfloat16):
        result = fedkd.distill([np.eye(4)[label]], inputs, student, epochs=15, learning_rate=0.03)
        assert (result.predict_proba(inputs).argmax(axis=1) == label).mean() > 0.97


@pytest.mark.slow
def test_small_models_train_without_importing_dynamo_or_sympy():
    code = """
import sys, numpy as np, fedkd
texts, probs = ["great film", "awful film"] * 20, np.tile(np.eye(2), (20, 1))
for student in ("bow", {"model": "bow", "hidden_size": 4}):
    fedkd.distill([probs], texts, student)
assert not {"torch._dynamo", "sympy"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", code], check=True)
