"""``fit`` infers no setting that a custom algorithm would refuse."""

import numpy as np
import pandas as pd
import pytest
from torch import nn

import fedkd
from fedkd.algorithms.fedmd import FedMD
from fedkd.errors import StructuredError
from tests.errors import raises
from tests.federation.toy import EXAMPLES

X = np.random.default_rng(0).normal(size=(240, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)
DATA = {
    "table": (pd.DataFrame(X, columns=list("abcd")), Y),
    "ordinal": (X, pd.Series(pd.cut(X[:, 0], [-9, -0.5, 0.5, 9], labels=["low", "mid", "high"]))),
    "continuous": (X, X[:, 0] + 0.1 * X[:, 1]),
    "codes": (X, Y.astype(int).astype(str)),  # They must not come back as integers.
    "texts": ([f"a {'good' if y else 'bad'} film of {i}" for i, y in enumerate(Y)], Y),
    "tensors": (X.reshape(-1, 2, 2), Y),
}


def network(num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, num_classes))


def fit(folder, data, algorithm, overrides=None, **arguments):
    inputs, labels = DATA[data]
    sites = [(inputs[start::2], labels[start::2]) for start in (0, 1)]
    overrides = {
        "plugins": [str(EXAMPLES / "sharpen.py")],
        "algorithm": {"epochs": 30} | algorithm,
        "run.output_dir": str(folder),
        **(overrides or {}),
    }
    return fedkd.fit(sites, overrides=overrides, **arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "algorithm", "teachers"),
    [
        *((data, {"name": "fd"}, None) for data in ("table", "ordinal", "continuous", "texts")),
        ("codes", {"name": "fd"}, None),
        ("table", {"name": "fd"}, network),
        ("table", {"name": "fedproto", "dim": 128}, None),
        ("table", {"name": "fedproto"}, network),
        ("tensors", {"name": "fedproto", "dim": 16}, network),
    ],
)
def test_fit_trains_client_models_without_a_student(tmp_path, data, algorithm, teachers):
    result = fit(tmp_path, data, algorithm | {"rounds": 2}, teachers=teachers)
    inputs, labels = DATA[data]
    assert len(result.client_models) == 2 and str(result)
    for model in result.client_models.values():
        if data == "continuous":
            assert (
                np.corrcoef(model.output_probabilities(inputs).argmax(axis=1), labels)[0, 1] > 0.8
            )
        else:
            assert np.mean(model.predict(inputs) == np.asarray(labels)) > 0.8


@pytest.mark.slow
def test_fit_gives_an_algorithm_on_tensors_the_default_method(tmp_path):
    inputs, labels = DATA["tensors"]
    public = {"data.transfer": inputs + 0.01, "run.baselines": False}
    result = fit(tmp_path, "tensors", {"name": "sharpen"}, public, student=network)
    assert np.mean(result.student.predict(inputs) == labels) > 0.8


@pytest.mark.parametrize(("key", "value"), [("method", "knot"), ("student", "mlp")])
def test_fit_refuses_an_argument_that_the_algorithm_never_reads(tmp_path, key, value):
    with raises(StructuredError, key=key, code="unused_key"):
        fit(tmp_path, "table", {"name": "fd"}, **{key: value})


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["fedmd", FedMD(rounds=2)], ids=["name", "instance"])
def test_fit_takes_an_algorithm_whose_clients_keep_usable_models(tmp_path, algorithm):
    inputs, labels = DATA["table"]
    sites = [(inputs[start::2], labels[start::2]) for start in (0, 1)]
    overrides = {"run": {"output_dir": str(tmp_path), "baselines": False}}
    overrides |= {"algorithm.rounds": 2, "data.transfer.max_samples": 200}
    result = fedkd.fit(sites, algorithm=algorithm, overrides=overrides)
    assert "fedmd" in result.table.index
    kept = fedkd.load_student(result.seeds[0].client(0) / "personal")
    assert np.mean(np.asarray(kept.predict(inputs), int) == labels) > 0.8
