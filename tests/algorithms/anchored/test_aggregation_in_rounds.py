"""The method combines the teachers of every anchored round."""

from itertools import combinations

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd._utils.files import read_arrays
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import load_scenario
from fedkd.errors import ScenarioError
from fedkd.results.seed_result import read_result
from tests.algorithms.anchored.skewed_federation import (
    FAST,
    SECURE,
    accuracy,
    anchoring_clients,
    skewed,
    validators,
)
from tests.end_to_end.small import run
from tests.errors import raises

pytestmark = pytest.mark.slow

BIASED = {"count": 5, "partition": {"by": "iid"}, "label_shifts": [1, 1, 0, 0, 0]}
UNEQUAL = {"count": 4, "partition": {"by": "dirichlet", "alpha": 2}}


def ratings(size=2000):
    x, y, noise = np.random.default_rng(0).normal(size=(3, size))
    stars = np.digitize(x + 0.7 * x * y + 0.3 * noise, [-1, -0.3, 0.3, 1])
    return pd.DataFrame({"x": x, "y": y, "label": stars + 1})


def rated(folder, method, **tables):
    folder.mkdir(exist_ok=True)
    ratings().to_csv(source := folder / "ratings.csv", index=False)
    defaults = {
        "data": {"source": str(source), "input_type": "table", "transfer": {"max_samples": 400}},
        "labels": {"geometry": "ordinal"},
        "clients": UNEQUAL,
        "method": [{"name": "knot", **method}],
        "algorithm": {"rounds": 3},
    }
    return skewed(folder, **(defaults | tables))


def predictions(folder):
    (key,) = read_result(folder).methods
    return read_arrays(folder.student(key) / "predictions.npz")["test"]


@pytest.mark.long
def test_each_weighting_objective_and_geometry_changes_the_student(tmp_path):
    methods = [{"weights": name} for name in ("size", "uniform", "norm", "bias")]
    methods += [{"objective": "sum"}, {"objective": "barycenter"}, {"geometry": "onehot"}]
    methods += [{"objective": "barycenter", "geometry": "onehot"}]
    methods += [{"aggregation": {"robust": "median"}}]
    folders = [run(rated(tmp_path / str(i), method)) for i, method in enumerate(methods)]
    assert all(len(anchoring_clients(folder)) == 4 and accuracy(folder) > 0.5 for folder in folders)
    for first, second in combinations(map(predictions, folders), 2):
        assert np.abs(first - second).max() > 0.005


def test_barycenter_outvotes_biased_raters(tmp_path):
    def mean_rating(name, method, clients):
        return predictions(run(rated(tmp_path / name, method, clients=clients))).mean(0) @ range(5)

    fair = mean_rating("fair", {}, BIASED | {"label_shifts": None})
    bias = mean_rating("mixture", {}, BIASED) - fair
    assert bias > 0.2
    assert abs(mean_rating("barycenter", {"objective": "barycenter"}, BIASED) - fair) < bias / 2


def test_secure_sum_allows_uniform_weights_but_no_confidence_weights(tmp_path):
    uniform = {"weights": "uniform"}
    plain = predictions(run(rated(tmp_path / "plain", uniform)))
    masked = predictions(run(rated(tmp_path / "masked", uniform, privacy=SECURE)))
    by_size = predictions(run(rated(tmp_path / "size", {}, privacy=SECURE)))
    assert np.abs(masked - plain).mean() < np.abs(by_size - plain).mean() / 2
    with raises(ScenarioError, key="method.0.weights"):
        make_plan(rated(tmp_path, {"weights": "norm"}, privacy=SECURE))


def test_client_that_agreement_excludes_neither_teaches_nor_validates(tmp_path):
    tables = {"adversary": [{"kind": "farthest", "clients": [0]}]}
    tables |= {"aggregation": {"robust": "agreement"}, "clients": BIASED | {"label_shifts": None}}
    folder = run(rated(tmp_path, {}, **tables))
    honest = {f"client-{index}" for index in range(1, 5)}
    assert anchoring_clients(folder) == set(validators(folder, 0)) == honest


@pytest.mark.long
@pytest.mark.parametrize("method", [None, "kd", {"name": "knot", "objective": "sum"}])
def test_fit_takes_a_method_and_gives_knot_the_order_of_a_categorical(tmp_path, method):
    rows = ratings(150)
    rows["label"] = pd.Categorical.from_codes(rows["label"] - 1, list("dbeac"), ordered=True)
    overrides = {"run.output_dir": str(tmp_path), "run.baselines": False}
    overrides |= {"teacher": FAST, "student": FAST, "data.transfer.max_samples": 200}
    given = {"method": method} if method else {}
    result = fedkd.fit([rows[k::3] for k in range(3)], overrides=overrides, **given)
    expected = "kd" if method == "kd" else f"knot/{'sum' if method else 'mixture'}/size"
    assert list(read_result(result.seeds[0]).methods) == [expected]
    labels = load_scenario(result.seeds[0].scenario).labels
    assert labels.resolved_geometry == "ordinal"
    assert sorted(labels.values, key=labels.values.get) == list("dbeac")
