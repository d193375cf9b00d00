"""Plain PyTorch modules, Datasets and arrays in ``fit`` and ``run``."""

import os
import pickle
import re
import sys
import threading
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.linear_model import LogisticRegression
from torch import nn
from torch.utils.data import TensorDataset

import fedkd
from clients.received_student import _predict
from fedkd._utils import plugins, user_code
from fedkd._utils.files import read_json, write_json
from fedkd.app.run.runner import run_scenario
from fedkd.calibration import Calibration
from fedkd.data.types.array import Arrays
from fedkd.errors import DataError, ModelError, ScenarioError
from fedkd.models.head import output_layer
from fedkd.models.modules.model import ModuleModel
from fedkd.models.output_calibration import fold_calibration
from fedkd.models.personalization.blend import Blend
from fedkd.models.personalization.classifier import PersonalizedClassifier
from fedkd.models.single_module import as_module
from fedkd.models.training.trainer import predict_proba
from tests.algorithms.anchored.skewed_federation import held_out_losses
from tests.errors import raises


def signals(count, seed):
    """Two channels of five values, of which the label's is higher."""
    y = np.arange(count) % 2
    X = np.random.default_rng(seed).normal(size=(count, 2, 5)) + 2 * np.eye(2)[y, :, None]
    return X.astype(np.float32), y


def linear():
    return nn.Sequential(nn.Flatten(), nn.Linear(10, 2))


def normalized(num_classes):
    layers = nn.Conv1d(2, 4, 3), nn.LazyBatchNorm1d(), nn.ReLU(), nn.Flatten()
    return nn.Sequential(*layers, nn.LazyLinear(num_classes))


class HeadFirst(nn.Module):
    def __init__(self, num_classes=2):
        super().__init__()
        self.head = nn.Linear(16, num_classes)
        self.hidden = nn.Linear(10, 16)

    def forward(self, x):
        return self.head(self.hidden(x.flatten(1)).relu())


class Centered(HeadFirst):
    def forward(self, x):
        return super().forward(x - x.mean(dim=0))


def plain_step(module, inputs, loss_fn):
    return loss_fn(module(inputs))


def swapping_step(module, inputs, loss_fn):
    return loss_fn(module(inputs.flip(1)))


ROOT = Path(__file__).resolve().parents[3]
X, Y = signals(100, 9)
QUICK = {"method": "cross-entropy", "run.baselines": False, "algorithm.rounds": 2}
QUICK["data.transfer.num_augmented"] = 0
for role in ("teacher", "student"):
    QUICK |= {f"{role}.max_steps": 25, f"{role}.learning_rate": 0.05}
ONE_SHOT = QUICK | {"algorithm": {"name": "one-shot", "rounds": None}}
NO_OPEN_SET = ONE_SHOT | {"aggregation.instance_weights": "none"}
BASE = {"data": {"source": signals(400, 0), "transfer": signals(100, 1)[0]}, "clients.count": 2}
DP = ONE_SHOT | {"privacy.epsilon": 8}


@pytest.fixture(autouse=True)
def _isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(user_code, "_functions", {})
    monkeypatch.setattr(plugins, "_plugins", {})


@pytest.mark.slow
def test_fit_mixes_modules_estimators_and_built_in_models():
    sites = [TensorDataset(*map(torch.tensor, signals(120, seed))) for seed in range(4)]
    teachers = [normalized, HeadFirst, LogisticRegression(), "mlp"]
    overrides = QUICK | {"data.transfer": TensorDataset(torch.tensor(signals(100, 5)[0]))}
    result = fedkd.fit(sites, student=normalized, teachers=teachers, overrides=overrides)
    assert len(held_out_losses(result.seeds[0])) == 2
    assert result.student.score(TensorDataset(torch.tensor(X)), Y) > 0.9
    probs = result.student.module_(torch.tensor(X)).softmax(dim=1).detach()
    for student in (pickle.loads(pickle.dumps(result.student)), fedkd.load_student(result.folder)):
        np.testing.assert_allclose(student.predict_proba(X), probs, atol=1e-6)
    with raises(DataError, value=(2, 5)):
        result.student.predict(X[0])
    models = list(result.client_models.values())
    assert all(model.score(X, Y) > 0.9 for model in models)
    probs = models[0].module_(torch.tensor(X)).softmax(dim=1).detach()
    np.testing.assert_allclose(models[0].predict_proba(X), probs, atol=1e-5)
    assert isinstance(models[1].module_, HeadFirst)
    assert isinstance(models[2].model, PersonalizedClassifier)


@pytest.mark.slow
def test_module_gets_encoded_rows_without_public_data():
    def table(seed):
        values, y = signals(200, seed)
        return pd.DataFrame(
            {"a": 1e4 * values[:, 0].sum(axis=1), "b": list("ppqq") * 50, "label": y}
        )

    def build(num_features, num_classes):
        return nn.Linear(num_features, num_classes)

    sites = [table(0), table(1)]
    assert (
        fedkd.fit(sites, student=build, overrides=QUICK).student.score(table(2), table(2).label)
        > 0.9
    )
    with raises(ValueError, key="student", mentions="num_features"):
        fedkd.fit(sites, student=lambda: nn.Linear(2, 2))


@pytest.mark.slow
def test_integer_tensors_reach_an_embedding():
    tokens = torch.tensor(signals(400, 0)[0][:, 0] + 2).long().clamp(0, 5)
    data = {"source": (tokens[:300], np.arange(300) % 2), "transfer": tokens[300:]}
    result = fedkd.run(BASE | {"data": data}, QUICK, student=lambda: nn.EmbeddingBag(6, 2))
    assert result.student.score(tokens[300:], Y) > 0.85


@pytest.mark.slow
def test_arrays_are_images_beside_a_built_in_cnn():
    def images(values):
        return torch.tensor(values[:, None]).sigmoid()

    sites = [(images(signals(150, seed)[0]), ["no", "yes"] * 75) for seed in range(2)]
    overrides = QUICK | {"data.transfer": images(X)}
    student = fedkd.fit(
        sites, student=linear, teachers={"site-0": "cnn"}, overrides=overrides
    ).student
    assert student.score(images(X), ["no", "yes"] * 50) > 0.9
    probs = student.module_(images(X)).softmax(dim=1).detach()
    np.testing.assert_allclose(student.predict_proba(images(X)), probs, atol=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["cross-entropy", "embedding-distillation", "lelp"])
def test_plain_training_step_changes_nothing(method):
    overrides = NO_OPEN_SET | {"method": method, "data.source": signals(160, 0)}
    probs = [
        fedkd.run(BASE, overrides, student=HeadFirst, training_step=step).student(X)
        for step in (None, plain_step)
    ]
    np.testing.assert_allclose(*probs, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("role", ["student", "teacher"])
def test_changed_training_step_is_not_served_from_the_cache(role, monkeypatch):
    monkeypatch.delenv("FEDKD_CACHE", raising=False)

    def step(*arguments):
        return (swapping_step if os.environ["SWAP"] else plain_step)(*arguments)

    scores = []
    for swap in ("", "yes"):
        monkeypatch.setenv("SWAP", swap)
        overrides = NO_OPEN_SET | {f"{role}.training_step": step}
        scores.append(
            fedkd.run(BASE, overrides, student=linear, teachers=linear).student.score(X, Y)
        )
    assert scores[0] > 0.9 and scores[1] < 0.1


CELL = """
from torch import nn
SCALE = 2
def scaled(x):
    return SCALE * x if "a" in {"a", "b", "c"} else x
class Net(nn.Linear):
    def __init__(self):
        super().__init__(10, 2)
    def forward(self, x):
        return super().forward(scaled(x.flatten(1)))
def build():
    return Net()
"""


def define(cell):
    namespace = {"__name__": "__main__"}
    exec(cell, namespace)
    return namespace["build"]


@pytest.mark.slow
def test_client_models_are_not_trained_with_a_factory_that_has_changed():
    def build():
        return nn.Sequential(nn.Flatten(), nn.Linear(10, width), nn.Linear(width, 2))

    width = 3
    result = fedkd.run(BASE, NO_OPEN_SET, student=linear, teachers=build)
    width = 4
    with raises(ModelError, key="factory", value="build"):
        result.client_models["client-0"]
    width = 3
    assert result.client_models["client-0"].module_[1].out_features == 3


@pytest.mark.slow
def test_clients_do_not_share_the_layers_of_a_factory():
    shared = linear()
    before = shared[1].weight.clone()
    fedkd.run(BASE, ONE_SHOT, student=lambda: shared)
    assert torch.equal(shared[1].weight, before)


@pytest.mark.slow
def test_workers_train_the_same_student():
    models = {"student": define(CELL), "training_step": lambda net, x, loss: loss(net(x + 0.1))}
    inline = fedkd.run(BASE, QUICK, **models)
    remote = fedkd.run(BASE, QUICK | {"run.backend": "ray", "run.output_dir": "other"}, **models)
    np.testing.assert_array_equal(remote.student(X), inline.student(X))


@pytest.mark.slow
def test_saved_model_needs_a_registered_factory_and_imports_nothing(monkeypatch):
    result = fedkd.run(BASE, NO_OPEN_SET, student=linear)
    user_code._functions.clear()
    with raises(ScenarioError, value="linear", code="unknown_name"):
        fedkd.load_student(result.folder)
    fedkd.register(lambda: linear().append(nn.Tanh()), "linear")
    with raises(ModelError, key="factory"):
        fedkd.load_student(result.folder)
    fedkd.register(linear)
    np.testing.assert_array_equal(fedkd.load_student(result.folder)(X), result.student(X))

    Path("hostile.py").write_text("def build(): ...")
    monkeypatch.syspath_prepend(Path.cwd())
    file = result.seeds[0].root / "student" / "fedkd.json"
    for name in ("hostile:build", "hostile.build", "hostile.py"):
        write_json(file, read_json(file) | {"factory": name})
        with raises(ScenarioError, code="unknown_name"):
            fedkd.load_student(result.folder)
        with raises(ScenarioError, key="student.factory", code="unknown_name"):
            fedkd.plan(BASE, student={"model": "module", "factory": name})
    assert "hostile" not in sys.modules


@pytest.mark.slow
def test_scenario_file_names_a_factory_of_its_plugin():
    Path("nets.py").write_text(CELL + "import fedkd\nfedkd.register(build)")
    np.savez("data.npz", **dict(zip("xy", signals(400, 0), strict=True)))
    model = '{ model = "module", factory = "build", max_steps = 25, learning_rate = 0.05 }'
    Path("own.toml").write_text(
        f'name = "own"\nplugins = ["nets.py"]\nteacher = {model}\nstudent = {model}\n'
        "run.baselines = false\n"
        'clients.count = 2\nalgorithm.rounds = 2\nmethod = [{ name = "cross-entropy" }]\n'
        '[data]\nsource = "data.npz"\ninput_type = "array"\n'
        'transfer = { from = "train", max_samples = 80, num_augmented = 0 }'
    )
    assert run_scenario(fedkd.load_scenario("own.toml")).student.score(X, Y) > 0.9


@pytest.mark.slow
def test_dp_sgd_trains_the_final_linear_layers():
    assert fedkd.run(BASE, DP, student=HeadFirst).student.score(X, Y) > 0.9


def test_layers_are_found_in_the_order_of_their_calls():
    fedkd.register(HeadFirst)
    classifier = ModuleModel(factory="HeadFirst").build(2, seed=0, public_inputs=Arrays(X))
    assert output_layer(classifier.module) is classifier.module.head
    network = classifier.as_dense()
    features = network.features(classifier.featurize(Arrays(X)), np.arange(len(X)))
    np.testing.assert_array_equal(features, X.reshape(-1, 10))
    torch.testing.assert_close(network.layers(features), classifier.module(torch.tensor(X)))


def built(factory, num_classes=2, seed=0):
    fedkd.register(factory, "net")
    return ModuleModel(factory="net").build(num_classes, seed=seed, public_inputs=Arrays(X))


class RunningPeak(HeadFirst):
    def __init__(self):
        super().__init__()
        self.peak = nn.Parameter(torch.ones(()), requires_grad=False)

    def forward(self, x):
        return super().forward(x / self.peak.clamp_(min=x.max()))


class AlwaysDropout(HeadFirst):
    def forward(self, x):
        return super().forward(nn.functional.dropout(x))


@pytest.mark.slow
@pytest.mark.parametrize("factory", [RunningPeak, AlwaysDropout, Centered])
@pytest.mark.parametrize("release", ["training", "evaluation"])
def test_one_record_does_not_affect_the_others_under_dp(factory, release):
    def outputs(values):
        model = built(factory)
        torch.manual_seed(0)
        if release == "evaluation":
            return _predict(model, Arrays(values), has_dp=True)
        return model.as_dense().features(model.featurize(Arrays(values)), np.arange(len(values)))

    np.testing.assert_array_equal(outputs(np.concatenate([100 * X[:1], X]))[1:], outputs(X))


def test_calibration_skips_a_hidden_layer_as_wide_as_the_output():
    model = built(HeadFirst, num_classes=16)
    calibration = Calibration(0.5, tuple(np.linspace(-1, 1, 16)))
    expected = calibration.apply(predict_proba(model, Arrays(X)))
    probs = predict_proba(fold_calibration(model, calibration), Arrays(X))
    np.testing.assert_allclose(probs, expected, atol=1e-5)


@pytest.mark.parametrize(
    "blend",
    [Blend(), Blend((1.0, -1.0), 0.25), Blend((1.0, 0.0), 0.25, 0, 0.5, (1,)), Blend((1.0, -1.0))],
)
def test_personalized_module_predicts_like_its_classifier(blend):
    own = built(linear, seed=1) if blend.weight else None
    model = PersonalizedClassifier(built(linear), own, blend)
    values = 20 * X  # Some probabilities are below the blend's floor.
    probs = as_module(model)(torch.tensor(values)).softmax(dim=1).detach()
    np.testing.assert_allclose(probs, predict_proba(model, Arrays(values)), atol=1e-5)


@pytest.mark.slow
def test_lelp_module_returns_one_logit_per_class():
    student = fedkd.run(BASE, NO_OPEN_SET | {"method": "lelp"}, student=HeadFirst).student
    probs = student.module_(torch.tensor(X)).softmax(dim=1).detach()
    np.testing.assert_allclose(probs, student.predict_proba(X), atol=1e-5)


def too_wide():
    return HeadFirst(3)


def locked():
    lock = threading.Lock()
    return lambda: lock and linear()


@pytest.mark.slow
@pytest.mark.parametrize("function", [fedkd.plan, fedkd.run])
@pytest.mark.parametrize(
    ("settings", "fields"),
    [
        ({"student": too_wide}, {"key": "student", "value": "too_wide", "code": "output_width"}),
        ({"teachers": [linear, too_wide]}, {"value": "too_wide", "code": "output_width"}),
        ({"student": lambda: linear().append(nn.Softmax(1))}, {"code": "not_logits"}),
        ({"student": lambda: None}, {"key": "student"}),
        ({"teachers": [linear]}, {"key": "teachers", "value": 1}),
        ({"method": "lelp"}, {"key": "student", "value": "linear"}),
        ({"student": locked(), "run.backend": "ray"}, {"key": "student.factory"}),
        ({"student": "mlp", "training_step": plain_step}, {"key": "training_step"}),
        ({"training_step": lambda net, x, loss: net(x).sum()}, {"code": "bad_loss"}),
        (DP | {"training_step": plain_step}, {"key": "teacher.training_step"}),
        (DP | {"student": normalized}, {"key": "teacher", "value": ["1 (BatchNorm1d)"]}),
        (DP | {"student": Centered}, {"key": "teacher", "value": ["forward"]}),
        (DP | {"student": lambda: linear().append(nn.Tanh())}, {"key": "teacher"}),
    ],
)
def test_bad_models_are_named_before_training(function, settings, fields):
    with raises(ModelError if "privacy.epsilon" in settings else ValueError, **fields):
        function(BASE, {"student": linear} | settings)
    assert not list(Path().rglob("*.safetensors"))


@pytest.mark.slow
def test_dp_sgd_says_which_weights_stay_frozen():
    def codes(student):
        return [getattr(w, "code", None) for w in fedkd.plan(BASE, DP, student=student).warnings]

    assert "frozen_layers" in codes(lambda: linear().insert(0, nn.Conv1d(2, 2, 1)))
    assert "frozen_layers" not in codes(HeadFirst)


@pytest.mark.slow
def test_guide_runs():
    page = (ROOT / "docs" / "models.md").read_text(encoding="utf-8")
    names = {"__name__": "__main__"}
    exec("".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)), names)
    assert names["student"].score(names["X"][3::4], names["y"][3::4]) > 0.9


@pytest.mark.slow
def test_fedproto_averages_and_aligns_the_clients_mean_embeddings():
    sites = {"a": signals(100, 0), "b": signals(200, 1)}
    source = {
        name: {"train": data, "test": (X + len(data[1]) / 1e4, Y)} for name, data in sites.items()
    }
    scenario = {"data.source": source}
    teacher = {"model": HeadFirst, "learning_rate": 0.05}
    gaps = []
    for weight in (0, 5):
        algorithm = {"name": "fedproto", "dim": 16, "rounds": 3, "weight": weight}
        result = fedkd.run(scenario | {"algorithm": algorithm}, teachers=teacher)
        means = []
        for name, (values, y) in sites.items():
            hidden = result.client_models[name].module_.hidden(torch.tensor(values).flatten(1))
            means.append([hidden.relu().detach().numpy()[y == c].mean(axis=0) for c in range(2)])
        np.testing.assert_allclose(result.arrays["prototypes"], np.mean(means, axis=0), atol=0.005)
        gaps.append(np.linalg.norm(np.subtract(*means)) / np.linalg.norm(means))
    assert gaps[1] < 0.7 * gaps[0]
