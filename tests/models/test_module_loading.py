"""A user's module computes the same outputs after loading, or is refused."""

import pickle
import random
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from fedkd._utils import user_code
from fedkd.data.types.array import Arrays
from fedkd.errors import ModelError, ScenarioError
from fedkd.models.modules.recorded_outputs import only_log_changed_outputs
from fedkd.models.safe_load import architecture_hash, load_untrusted_weights, pack_weights
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.serialization import read_weights, write_weights
from fedkd.models.training.trainer import predict_logits
from tests.errors import raises
from tests.models.own_modules import Net, X, built, settings_of

TOKENS = (X > 1).astype(np.int64)


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch):
    monkeypatch.setattr(user_code, "_functions", {})


class Projected(Net):
    def __init__(self, persistent):
        super().__init__()
        self.register_buffer("projection", torch.randn(10, 10), persistent)
        nn.init.zeros_(self.head.weight)  # Until it is trained, this hides the projection.

    def encode(self, rows):
        return rows.float() @ self.projection


class ProjectedWithDropout(Projected):
    def encode(self, rows):
        return nn.functional.dropout(super().encode(rows))


class RunningMean(Net):
    def __init__(self, persistent):
        super().__init__()
        self.register_buffer("mean", torch.zeros(()), persistent)

    def encode(self, rows):
        if self.training:
            self.mean.lerp_(rows.float().mean(), 0.01)
        return rows - self.mean


@pytest.mark.slow
@pytest.mark.parametrize("values", [X, TOKENS], ids=["floats", "tokens"])
@pytest.mark.parametrize("factory", [Projected, ProjectedWithDropout, RunningMean])
def test_state_outside_the_state_dict_is_refused_before_training(factory, values):
    settings_of(partial(factory, persistent=True)).check_module(Arrays(values), 2, "teacher")
    with raises(ScenarioError, key="teacher", value="net", code="unsaved_state"):
        settings_of(partial(factory, persistent=False)).check_module(Arrays(values), 2, "teacher")


def change_code(monkeypatch):
    monkeypatch.setattr(Net, "encode", lambda self, rows: self.hidden(rows).relu())


@pytest.mark.parametrize("is_pickled", [False, True])
def test_changed_code_is_refused_on_loading(is_pickled, tmp_path, monkeypatch):
    model = built(Net)
    model.save(tmp_path, "ab")
    data = pickle.dumps(model)
    load = partial(pickle.loads, data) if is_pickled else partial(load_classifier, tmp_path)
    np.testing.assert_array_equal(*(predict_logits(m, Arrays(X)) for m in (model, load())))
    change_code(monkeypatch)
    with raises(ModelError, key="factory", value="net", code="changed_outputs"):
        load()


@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.bfloat16])
def test_other_precision_is_not_a_change(dtype, tmp_path):
    factories = [Net, lambda: Net().to(dtype)]
    for saving, loading in (factories, factories[::-1]):
        built(saving).save(tmp_path, "ab")
        settings_of(loading)
        load_classifier(tmp_path)


def test_rounding_of_another_device_is_not_a_change(tmp_path, monkeypatch):
    built(Net).save(tmp_path, "ab")
    # Float16 has the mantissa of TensorFloat-32.
    monkeypatch.setattr(Net, "encode", lambda self, rows: self.hidden(rows).half().float())
    load_classifier(tmp_path)


@pytest.mark.parametrize(
    "draw",
    [partial(torch.rand, ()), random.random, np.random.rand, np.random.default_rng(0).random],
)
def test_module_that_is_random_in_evaluation_mode_is_accepted(draw, tmp_path, monkeypatch):
    monkeypatch.setattr(Net, "encode", lambda _, rows: rows * draw())
    settings_of(Net).check_module(Arrays(X), 2, "student")
    built(Net).save(tmp_path, "ab")
    monkeypatch.setattr(Net, "encode", lambda _, rows: rows * (1 - draw()))  # another device
    load_classifier(tmp_path)


def test_diverged_module_is_saved_and_loaded(tmp_path):
    model = built(Net)
    model.weights["head.bias"].copy_(torch.tensor([torch.nan, torch.inf]))
    model.save(tmp_path, "ab")
    assert load_classifier(tmp_path).weights["head.bias"][0].isnan()


def test_weights_are_a_plain_state_dict_and_load_without_recorded_outputs(tmp_path):
    built(Net).save(tmp_path, "ab")
    weights = read_weights(tmp_path)
    Net().load_state_dict(weights)
    write_weights(tmp_path, weights)  # as fedkd 0.5.0 did
    torch.testing.assert_close(load_classifier(tmp_path).weights, weights)


def test_coordinators_recorded_outputs_cannot_fail_a_client(tmp_path, monkeypatch):
    built(Net).save(tmp_path / "server", "ab")
    change_code(monkeypatch)
    built(Net).save(tmp_path / "client", "ab")
    assert architecture_hash(tmp_path / "server") == architecture_hash(tmp_path / "client")
    load_untrusted_weights(tmp_path / "client", pack_weights(tmp_path / "server"), ())


def test_unsaved_trace_of_a_private_sample_is_only_logged_in_a_request(tmp_path, caplog):
    model = built(partial(RunningMean, persistent=False))
    model.module.train()(torch.tensor(100 * X[:1]))
    model.save(tmp_path, "ab")
    with only_log_changed_outputs(enabled=True):
        load_classifier(tmp_path)
    assert [record.args[0].code for record in caplog.records] == ["changed_outputs"]
    with raises(ModelError, code="changed_outputs"):
        load_classifier(tmp_path)


def test_values_cached_from_the_initial_weights_are_dropped_on_loading(tmp_path):
    class Cached(Net):
        cache = None

        def train(self, mode=True):
            self.cache = None if mode else self.cache
            return super().train(mode)

        def encode(self, rows):
            self.cache = 2 * self.hidden.weight if self.cache is None else self.cache
            return rows @ self.cache

    model = built(Cached)
    model.save(tmp_path, "ab")
    loaded = load_classifier(tmp_path)
    np.testing.assert_array_equal(*(predict_logits(m, Arrays(X)) for m in (model, loaded)))


def test_class_that_a_notebook_redefined_is_named():
    cell = "class Own(Net):\n    def __init__(self):\n        super(Own, self).__init__()"
    names = {"Net": Net}
    exec(cell, names)
    old = names["Own"]
    built(old)
    exec(cell, names)
    with raises(ModelError, key="factory", value="net", code="module_failed"):
        built(old)
