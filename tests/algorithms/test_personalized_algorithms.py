"""Per-client inputs and prediction rules: a toy, KT-pFL, FedTGP and FedProto."""

import numpy as np
import pytest
import torch
from scipy.spatial.distance import cdist
from torch import nn
from torch.nn import functional

import fedkd
from fedkd._utils.plugins import load_plugins
from fedkd.algorithms import ALGORITHMS, Facts
from fedkd.data.types import to_inputs
from fedkd.errors import ModelError, PolicyError, ReleaseError
from fedkd.models.tabular.mlp import MLP
from fedkd.testing import check_algorithm
from tests.errors import raises
from tests.federation.toy import EXAMPLES, toy
from tests.memory_federation import MemoryClient, MemoryFederation

pytestmark = pytest.mark.usefixtures("small_clusters")

Y = np.arange(240) % 3
X = (np.random.default_rng(0).normal(size=(240, 4)) + 4 * np.eye(4)[Y]).astype(np.float32)
X = X.reshape(-1, 2, 2)


def network():
    return nn.Sequential(nn.Flatten(), nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))


def run(out, algorithm):
    """Run with two clients, whose models are a `network`."""
    sites = {}
    for index in range(2):
        parts = zip(("train", "test"), np.split(60 * index + np.arange(60), [45]), strict=True)
        sites[f"site-{index}"] = {name: (X[rows], Y[rows]) for name, rows in parts}
    plugins = [EXAMPLES / "fedtgp.py"]
    scenario = {"plugins": plugins, "data.source": sites, "run.output_dir": str(out)}
    teacher = {"model": network, "learning_rate": 0.05, "batch_size": 15}
    return fedkd.run(scenario | {"algorithm": algorithm}, teachers=teacher)


@pytest.mark.slow
@pytest.mark.whole_run
def test_each_client_gets_its_own_input_of_any_length(tmp_path, monkeypatch):
    monkeypatch.setattr("server.protocol.chunk_bytes", lambda _: 16)
    assert fedkd.run(toy(tmp_path, "echo")).arrays["x"].tolist() == [1, 4, 9, 16]


@pytest.mark.parametrize(
    ("mistake", "fields"),
    [
        ("broadcast", {"key": "to"}),
        ("undeclared", {"key": "to"}),
        ("unsent", {"code": "missing_input"}),
        ("resent", {"code": "second_input"}),
    ],
)
@pytest.mark.whole_run
def test_input_that_contradicts_its_declaration_is_refused(tmp_path, mistake, fields):
    with raises(ReleaseError, **fields):
        fedkd.run(toy(tmp_path, "echo", mistake=mistake))


def test_check_refuses_masks_even_if_only_a_later_optional_step_has_such_inputs(tmp_path):
    secure = {"privacy.secure_aggregation": True}
    fedkd.plan(toy(tmp_path, "echo", mistake="undeclared"), secure)
    with raises(PolicyError, key="privacy.secure_aggregation"):
        fedkd.plan(toy(tmp_path, "echo"), secure)


@pytest.mark.slow
def test_ktpfl_learns_which_clients_agree(tmp_path):
    load_plugins([EXAMPLES / "ktpfl.py"])
    inputs = to_inputs(X.reshape(-1, 4))
    model = MLP(hidden_sizes=(8,), learning_rate=0.05, batch_size=15).sized_for(180)
    clients = {}
    for index, shift in enumerate((0, 0, 1)):  # The last client has other labels.
        rows = 60 * index + np.arange(45)
        clients[f"site-{index}"] = MemoryClient.of(inputs[rows], (Y[rows] + shift) % 3, model)
    algorithm = ALGORITHMS.find("ktpfl")(rounds=2)
    federation = MemoryFederation(algorithm, clients, Facts(3, 60), tmp_path, inputs[180:])
    coefficients = federation.run()["coefficients"]
    assert coefficients[0, 1] > coefficients[0, 2] + 0.05
    assert coefficients[2, 2] > coefficients[2, 0] + 0.05


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "fedtgp", "dim": 8, "lr": 0.1, "epochs": 5, "weight": 5},
        {"name": "fedproto", "dim": 5},
    ],
)
def test_final_models_predict_the_nearest_global_prototype(tmp_path, monkeypatch, algorithm):
    result = run(tmp_path, algorithm | {"rounds": 2})
    for folder in result.seeds[0].client_models().values():
        model = fedkd.load_student(folder)
        features = model.module_[:-1](torch.tensor(X)).detach()
        pooled = functional.adaptive_avg_pool1d(features, algorithm["dim"])
        distances = torch.tensor(cdist(pooled, result.arrays["prototypes"], "sqeuclidean"))
        np.testing.assert_allclose(model.predict_proba(X), (-distances).softmax(1), atol=1e-4)
        assert np.mean(model.predict(X).astype(int) == Y) > 0.8
    monkeypatch.setattr(nn.Tanh, "forward", lambda _, x: -x)
    with raises(ModelError, code="changed_outputs"):
        fedkd.load_student(folder)


def test_check_refuses_fedproto_for_a_linear_model(tmp_path):
    with raises(PolicyError, key="teacher.model", value="bow"):
        fedkd.plan(toy(tmp_path, "fedproto"), {"data.source": "generated:moods"})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("ktpfl", {"data.transfer.max_samples": 60}),
        ("fedtgp", {"algorithm.dim": 128, "algorithm.server_steps": 3}),
    ],
)
def test_example_resumes_exactly(tmp_path, name, changes):
    scenario = toy(tmp_path, name, rounds=2, epochs=1) | {"plugins": [EXAMPLES / f"{name}.py"]}
    check_algorithm(scenario, changes | {"clients.count": 2}, checks=["ledger", "resumed"])
