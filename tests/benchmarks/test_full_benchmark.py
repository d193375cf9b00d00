"""The quality benchmark resumes, shares work, and compares all models on the same data."""

from __future__ import annotations

from collections import Counter
from functools import partial
from importlib import import_module
from itertools import islice

import numpy as np
import pandas as pd
import pytest

from benchmarks.evidence import grid, measure_missing, measure_or_exit, read_results
from benchmarks.quality.full import __main__ as command
from benchmarks.quality.full import flamby, runs, supervised
from benchmarks.quality.full.records import Results
from benchmarks.quality.full.tables import site_gains
from benchmarks.suite.cases import Case
from benchmarks.suite.scores import PooledData
from fedkd.app.run.task_type import get_task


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


def test_no_two_experiments_share_a_case_and_run():
    keys = Counter((record["case"], record["run"], record["seed"]) for record in Results().records)
    assert not [key for key, count in keys.items() if count > 1]


def test_site_gains_are_paired_by_site_and_seed(tmp_path):
    results = Results(tmp_path / "none.json")
    losses = {
        ("alone", 0): {"0": 0.5, "1": 0.2},
        ("alone", 1): {"0": 9.0, "1": 9.0},  # This seed has no client models to compare with.
        ("client-models", 0): {"1": 0.3, "0": 0.1},
    }
    for (run, seed), sites in losses.items():
        results.records.append({"case": "a", "run": run, "seed": seed, "sites": sites})
    assert site_gains(results, "a") == pytest.approx([0.4, -0.1])


def test_concurrent_runners_measure_each_record_once(tmp_path):
    file = tmp_path / "results.json"
    keys = grid(seed=range(3))

    def first_runner(seed):
        assert not measure_missing(file, keys, lambda seed: {"runner": 2})
        return {"runner": 1}

    assert not measure_missing(file, keys, first_runner)
    assert [record["runner"] for record in read_results(file)] == [1, 2, 2]


@pytest.fixture
def tiny_case(monkeypatch):
    def tables(folder, seed):
        return {"data": {"source": "generated:moods", "max_samples": 200}, "clients": {"count": 4}}

    model = {"model": "bow", "epochs": 1, "num_features": 256, "hidden_size": 8}
    monkeypatch.setitem(runs.CASES, "gusto", Case("Tiny", model, tables))
    return "gusto"


def test_all_runs_are_valid_and_have_the_same_samples(tmp_path, tiny_case):
    splits = set()
    for run in runs.RUNS:
        scenario = runs.scenario_of(tiny_case, run, 0, tmp_path)
        get_task(scenario).check(scenario)
        data = PooledData.of(scenario)
        splits.add((data.train.text, data.train.domain, data.test.text))
    assert len(splits) == 1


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
def test_later_seeds_reuse_an_expensive_search(tmp_path, monkeypatch, tiny_case):
    one_round = partial(supervised.BaselineConfig, num_rounds=1)
    monkeypatch.setattr(supervised, "BaselineConfig", one_round)
    file = tmp_path / "results.json"
    command.main(["--results", str(file), "--cases", tiny_case, "--runs", "fedavg", "pooled"])
    first, second, _ = Results(file).of(tiny_case, "fedavg").values()
    assert len(first["trials"]) > len(second["trials"]) == 1
    assert first["hyperparameters"] == second["hyperparameters"]
