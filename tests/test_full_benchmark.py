"""The quality benchmark resumes, shares work, and compares all models on the same data."""

from __future__ import annotations

from importlib import import_module
from itertools import islice

import numpy as np
import pandas as pd
import pytest

from benchmarks.evidence import grid, measure_missing, measure_or_exit, read_results
from benchmarks.quality import synthetic
from benchmarks.quality.full import __main__ as command
from benchmarks.quality.full import cases, distillation, flamby, supervised
from benchmarks.quality.full.records import Results
from fedkd.app.tasks.task_type import get_task


def test_only_missing_and_failed_records_are_measured_again(tmp_path):
    file = tmp_path / "results.json"
    calls = []

    def measure(seed):
        calls.append(seed)
        if calls == [0, 1]:
            raise RuntimeError
        return {"square": seed**2}

    with pytest.raises(SystemExit):
        measure_or_exit(file, grid(seed=range(3)), measure)
    measure_or_exit(file, grid(seed=range(3)), measure)
    assert calls == [0, 1, 2, 1]
    assert [record["square"] for record in read_results(file)] == [0, 1, 4]
    assert all(record["cpu_seconds"] >= 0 for record in read_results(file))
    assert list(tmp_path.iterdir()) == [file]


def test_concurrent_runners_measure_each_record_once(tmp_path):
    file = tmp_path / "results.json"
    keys = grid(seed=range(3))

    def first_runner(seed):
        assert not measure_missing(file, keys, lambda seed: {"runner": 2})
        return {"runner": 1}

    assert not measure_missing(file, keys, first_runner)
    assert [record["runner"] for record in read_results(file)] == [1, 2, 2]


def test_planned_scenarios_are_valid(tmp_path, monkeypatch):
    def data_tables(dataset, folder):
        is_table = dataset in ("heart_disease", "gusto", "flamby")
        data = {"source": "data.csv"} | ({"input_type": "table"} if is_table else {})
        return {"data": data, "clients": {"count": 10}}

    monkeypatch.setattr(synthetic, "data_tables", data_tables)
    keys = list(cases.planned_runs(seeds=[0]))
    assert len({tuple(key.values()) for key in keys}) == len(keys)
    assert {key["case"] for key in keys} == set(cases.CASES)
    for key in keys:
        if key["run"] in distillation.RUNS:
            case = cases.CASES[key["case"]]
            scenario = distillation.run_scenario_of(case, key["run"], 0, tmp_path)
            if case.model["model"] in ("mlp", "bow") and "teacher" not in case.tables:
                get_task(scenario).check(scenario)  # The other models are slow to import.
        else:
            assert key["run"] in ("pooled", "fedavg", "fedprox", "xgboost")


@pytest.mark.parametrize("num_healthy", [1, 20])
def test_flamby_split_keeps_patients_who_only_lack_dropped_columns(num_healthy):
    patients = pd.DataFrame({"age": [*range(46), np.nan], "disease": np.arange(47) >= num_healthy})
    train, test = flamby.split_hospital(patients.assign(slope=np.nan, ca=np.nan, thal=np.nan))
    assert (len(train), len(test)) == (30, 16)  # as published for Switzerland's 46 patients
    assert sorted([*train.age, *test.age]) == list(range(46))
    assert list(train.columns) == ["age", "disease"]


def test_bagging_with_one_client_is_ordinary_boosting():
    xgboost = pytest.importorskip("xgboost")
    boosting = import_module("benchmarks.quality.full.boosting")
    features = np.random.default_rng(0).normal(size=(200, 3))
    labels = (features[:, 0] * features[:, 1] > 0.3).astype(np.int64)
    rounds = boosting.bagging_rounds(features, labels, np.zeros(200, int), 3, 0.3)
    *_, (model, _, _) = islice(rounds, 4)
    data = xgboost.DMatrix(features, labels, nthread=1)
    parameters = {"objective": "binary:logistic", "max_depth": 3, "eta": 0.3, "nthread": 1}
    expected = xgboost.train(parameters | {"base_score": labels.mean()}, data, num_boost_round=4)
    np.testing.assert_allclose(model.predict(data), expected.predict(data), atol=1e-5)


@pytest.mark.slow
def test_runs_share_the_test_set_and_the_tuned_learning_rate(tmp_path, monkeypatch):
    tables = {
        "data": {"source": "generated:moods", "max_samples": 200},
        "clients": {"count": 2},
    }
    model = {"model": "bow", "epochs": 1, "num_features": 256}
    runs = [("moods", run) for run in ("public", "pooled", "fedavg", "fedprox")]
    monkeypatch.setattr(synthetic, "data_tables", lambda *_: dict(tables))
    monkeypatch.setitem(cases.CASES, "moods", synthetic.Case("Moods", "moods", model, None, 20))
    monkeypatch.setitem(cases.STAGES, "main", runs)
    monkeypatch.setitem(supervised.NUM_ROUNDS, "bow", 1)
    test_labels = []
    read_result = distillation.read_result

    def keep_test_labels(folder):
        with np.load(folder.test_labels) as arrays:
            test_labels.extend(arrays["test"])
        return read_result(folder)

    monkeypatch.setattr(distillation, "read_result", keep_test_labels)
    file = tmp_path / "results.json"
    command.main(["--results", str(file), "--cases", "moods", "--seeds", "0"])
    results = Results(file)
    fedavg, fedprox = (results.by_seed("moods", run)[0] for run in ("fedavg", "fedprox"))
    assert len(fedavg["trials"]) > len(fedprox["trials"]) == 1
    assert fedavg["hyperparameters"] == fedprox["hyperparameters"]
    assert results.by_seed("moods", "public", "models", "knot", "accuracy").keys() == {0}
    scenario = synthetic.build_scenario(cases.CASES["moods"], 0, tmp_path, public=True)
    assert sorted(supervised.PooledData.of(scenario).test.label) == sorted(test_labels)
