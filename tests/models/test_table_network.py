"""The default network for tables: its input layer, its two paths, and how it is saved."""

import numpy as np
import pytest
import torch
from sklearn.preprocessing import normalize

from fedkd.data.schema import DataSchema
from fedkd.data.types import to_inputs
from fedkd.data.types.table import TableRows
from fedkd.errors import ReleaseError
from fedkd.models.featurized import isolate_samples
from fedkd.models.frozen_features import Head
from fedkd.models.safe_load import architecture_hash, load_untrusted_weights, pack_weights
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.serialization import read_weights, write_weights
from fedkd.models.tabular.input_layer import MAX_BINS
from fedkd.models.tabular.mlp import MLP
from fedkd.models.tabular.mlp_classifier import MLPClassifier
from fedkd.models.training import trainer
from fedkd.models.training.anchored_teacher import anchored_schedule
from fedkd.models.training.embeddings import embed, head_weights
from fedkd.models.training.optimizer import Optimizer
from fedkd.pipeline.fitting import StudentSetup
from tests.errors import raises

X = np.random.default_rng(0).uniform(-1, 1, (600, 2))
ROWS = to_inputs(X)
STRIPES = (np.sin(12 * X[:, 0]) > 0).astype(np.int64)
SMALL = MLP(hidden_sizes=(8,), max_steps=100)


def trained(num_rows, settings=SMALL, rows=ROWS, labels=STRIPES):
    model = settings.sized_for(num_rows).build(2, seed=0, public_inputs=rows)
    trainer.fit(model, rows, trainer.hard_label_loss(labels), settings, seed=0)
    return model


def accuracy(model, rows=ROWS, labels=STRIPES):
    return (trainer.predict_proba(model, rows).argmax(axis=1) == labels).mean()


def test_enough_rows_give_numeric_embeddings_that_learn_sharp_thresholds():
    assert accuracy(trained(10_000)) > 0.9
    assert accuracy(trained(100)) < 0.75


@pytest.mark.parametrize(("num_rows", "is_linear"), [(1, True), (20, True), (100, False)])
def test_hidden_layers_count_only_with_enough_rows_per_feature(num_rows, is_linear):
    xor = (X[:, 0] * X[:, 1] > 0).astype(np.int64)
    model = trained(num_rows, MLP(hidden_sizes=(16, 16), max_steps=100), labels=xor)
    assert (accuracy(model, labels=xor) < 0.75) == is_linear


@pytest.mark.parametrize(("width", "num_classes"), [(2, 3), (2, 20), (1100, 3)])
def test_logits_are_one_linear_layer_of_the_embeddings(width, num_classes):
    rows = to_inputs(np.random.default_rng(0).normal(size=(20, width)))
    settings = MLP(hidden_sizes=(80, 8), max_steps=3)
    model = settings.build(num_classes, seed=0, public_inputs=rows)
    trainer.fit(model, rows, trainer.hard_label_loss(np.arange(20) % 3), settings, seed=0)
    embeddings = embed(model, rows)
    assert embeddings.shape == (20, settings.feature_dim)
    expected = embeddings @ head_weights(model).T + model.module.out.bias.detach().numpy()
    np.testing.assert_allclose(trainer.predict_logits(model, rows), expected, atol=1e-4)


def test_input_layer_centers_features_and_weights_words_by_tf_idf():
    fields = [{"name": "count", "type": "number", "constraints": {"minimum": 0, "maximum": 9}}]
    fields.append({"name": "note", "freeText": True, "vocabulary": ["a", "b"]})
    arrays = {"count": np.array([0.0, 0, 0, 9]), "note": np.array(["a", "a", "a", "a b"], object)}
    rows = TableRows.from_arrays(arrays, DataSchema.from_dict({"fields": fields}))
    model = SMALL.build(2, seed=0, public_inputs=rows)
    features = model.as_dense().features(model.featurize(rows), np.arange(4)).numpy()
    assert not features[:3, :-2].any() and features[3, 0] > 0
    tf_idf = normalize([[1, 0], [1, 1 + np.log(4)]])
    np.testing.assert_allclose(normalize(features[2:, -2:]), tf_idf, rtol=1e-5)
    assert np.linalg.norm(features[2, -2:]) == pytest.approx(np.linalg.norm(features[3, -2:]))


@pytest.fixture
def sent(tmp_path):
    """A server's student with bins, and a client's untrained copy without any."""
    student = trained(10_000, SMALL.with_steps(3))
    student.save(tmp_path / "server", ["no", "yes"])
    SMALL.sized_for(1).build(2, seed=1, public_inputs=ROWS).save(tmp_path / "client", ["no", "yes"])
    return student, tmp_path / "server", tmp_path / "client"


def test_client_receives_the_bins_with_the_weights(sent):
    student, server, client = sent
    assert architecture_hash(server) == architecture_hash(client)
    load_untrusted_weights(client, pack_weights(server), SMALL.vocab_weight_names)
    received = trainer.predict_proba(load_classifier(client), ROWS)
    np.testing.assert_array_equal(received, trainer.predict_proba(student, ROWS))


@pytest.mark.parametrize(("count", "column"), [(MAX_BINS + 1, 0), (4, 2), (4, -1)])
def test_client_refuses_too_many_bins_or_one_without_a_feature(sent, count, column):
    _, server, client = sent
    weights = read_weights(server)
    for name in SMALL.vocab_weight_names:
        weights[name] = weights[name][[0] * count]
    weights["inputs.bin_columns"][:] = column
    write_weights(server, weights)
    with raises(ReleaseError, code="invalid_classifier"):
        load_untrusted_weights(client, pack_weights(server), SMALL.vocab_weight_names)


def test_plain_network_of_earlier_releases_still_loads(tmp_path):
    encoder = SMALL.build(2, seed=0, public_inputs=ROWS).encoder
    old = MLPClassifier(Head(encoder.dim, (8, 4), 2, layer_norm=False), encoder)
    old.save(tmp_path, ["no", "yes"])
    loaded = trainer.predict_proba(load_classifier(tmp_path), ROWS)
    np.testing.assert_array_equal(loaded, trainer.predict_proba(old, ROWS))


@pytest.mark.parametrize("is_damped", [False, True])
def test_damped_steps_grow_with_an_inputs_gradient(is_damped):
    layer = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.zeros_(layer.weight)
    optimizer = Optimizer(layer, learning_rate=1.0, weight_decay=0.0)
    if is_damped:
        optimizer.damp_rare_inputs(layer.weight)
    gradient = np.array([1.0, 0.01])
    layer.weight.grad = torch.tensor(gradient[None], dtype=torch.float32)
    optimizer.step()
    expected = gradient / np.sqrt(gradient**2 + is_damped * np.mean(gradient**2))
    np.testing.assert_allclose(-layer.weight.detach()[0], expected, rtol=1e-2)


@pytest.mark.parametrize("num_samples", [100, 30_000])
def test_anchored_teacher_draws_as_many_rows_as_it_has_unless_steps_are_set(num_samples):
    num_steps, (_, num_private) = anchored_schedule(MLP(), num_samples)
    assert num_steps >= 120 and num_steps * num_private >= num_samples
    assert anchored_schedule(MLP(max_steps=7), num_samples)[0] == 7


def test_student_steps_grow_with_the_data_up_to_a_limit_unless_they_are_set():
    def steps(model, num_private):
        return StudentSetup(model, 2, ROWS, 0, num_private=num_private).for_round().model.max_steps

    unknown, small, large, larger, huge, absurd = (
        steps(MLP(), size) for size in (0, 500, 25_000, 100_000, 10**9, 10**15)
    )
    assert unknown == small < large < larger < huge == absurd
    assert steps(MLP(max_steps=7), 100_000) == 7


def test_number_of_rows_does_not_choose_how_a_client_with_dp_expands_features(monkeypatch):
    rows = TableRows.from_columns({"code": [f"c{index}" for index in range(80)]}, "rows", None)
    encoder = SMALL.build(2, seed=0, public_inputs=rows).encoder
    monkeypatch.setattr("fedkd.models.tabular.preprocessing.SMALL_TABLE_FLOATS", 10 * encoder.dim)

    def representations():
        return {type(encoder.encode(rows[:size])) for size in (10, 11)}

    assert len(representations()) == 2
    with isolate_samples():
        assert len(representations()) == 1
