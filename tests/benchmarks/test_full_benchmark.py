"""The benchmark compares all models fairly, and on the same data."""

from functools import partial

import numpy as np
import pandas as pd
import pytest

from benchmarks import evidence
from benchmarks.baselines import alone, supervised
from benchmarks.evidence import grid, measure_or_exit, read_results
from benchmarks.experiment import Results
from benchmarks.quality import comparison, flamby, site_counts
from benchmarks.suite.cases import CASES, Case
from benchmarks.suite.federations import deal
from benchmarks.suite.scores import PooledData
from fedkd.app.run.task_type import get_task
from tests.topics.synthetic import themed_texts


def test_site_gains_are_paired_by_site_and_seed():
    losses = {
        ("alone", 1): {"0": 0.7, "1": 0.2},
        ("alone", 0): {"0": 0.5, "1": 0.2},
        ("personalized", 0): {"1": 0.3, "0": 0.1},
        ("personalized", 1): {"1": 0.3, "0": 0.1},
    }
    records = [{"case": "a", "run": r, "seed": s, "sites": own} for (r, s), own in losses.items()]
    assert comparison.site_gains(Results(records), "a") == pytest.approx([0.5, -0.1])


@pytest.fixture
def tiny_case(monkeypatch):
    def tables(folder, seed):
        source = folder / "moods"
        source.mkdir(exist_ok=True)
        rows = themed_texts({"ice": 150, "sun": 150}).drop_duplicates("text")
        rows = rows.sample(frac=1, random_state=0)
        rows[:200].to_csv(source / "train.csv", index=False)
        rows[200:].to_csv(source / "test.csv", index=False)
        return {"data": {"source": str(source)}, "clients": {"count": 4}}

    model = {"model": "bow", "epochs": 1, "num_features": 256, "hidden_size": 8}
    monkeypatch.setitem(comparison.CASES, "gusto", Case("Tiny", model, tables))
    return "gusto"


def test_all_runs_are_valid_and_have_the_same_samples(tmp_path, tiny_case):
    splits = set()
    for epsilon in (None, *comparison.EPSILONS.values()):
        scenario = comparison.CASES[tiny_case].scenario(0, tmp_path, epsilon)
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


def test_every_site_count_and_its_baselines_get_the_same_rows(tmp_path, monkeypatch):
    (tmp_path / "marathi_news").mkdir()
    rows = pd.DataFrame({"text": [f"text {n}" for n in range(60)], "label": [0, 1, 2] * 20})
    rows[:48].to_csv(tmp_path / "marathi_news" / "train.csv")
    rows[48:].to_csv(tmp_path / "marathi_news" / "test.csv")
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    for count in (3, 8):
        data = site_counts.split(f"marathi_news/{count}", seed=1)
        assert list(map(len, data.sites)) == [48 // count] * count
        (folder := tmp_path / str(count)).mkdir()
        pooled = site_counts.pool(data, 1, folder)
        by_site = pd.Series(pooled.train.text).groupby(list(pooled.train.domain))
        assert {frozenset(own) for _, own in by_site} == {frozenset(s.text) for s in data.sites}
        assert set(pooled.train.text) == set(rows.text[:48])
        assert set(pooled.test.text) == set(data.test.text) == set(rows.text[48:])


def test_site_alone_gives_an_unseen_class_its_add_one_rate(tmp_path, monkeypatch):
    folder = tmp_path / "sites" / "hpc_jobs"
    folder.mkdir(parents=True)
    rows = pd.DataFrame({"x": np.arange(36) / 7, "site": ["a", "b"] * 18, "label": [0, 1] * 18})
    rows.to_csv(folder / "train.csv", index=False)
    rows.assign(label=1 - rows["label"]).to_csv(folder / "test.csv", index=False)
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    scores = alone.score_own_rows(PooledData.of(CASES["hpc_jobs"].scenario(0, tmp_path)))["student"]
    assert scores["nll"] == pytest.approx(np.log(18 + 2 + 1), abs=1e-4)


def test_each_baseline_is_the_variant_with_the_lower_log_loss(monkeypatch):
    rows = pd.DataFrame({"x": range(4), "label": [0, 0, 1, 1]})
    confidences = iter([(0.9, 0.6), (0.2, 0.6), (0.8, 0.7)])  # of two sites, then of all rows

    def predict(train, test, *_):
        is_true = np.eye(2, dtype=bool)[test["label"]]
        return np.array([np.where(is_true, p, 1 - p) for p in next(confidences)])

    monkeypatch.setattr(alone, "predict_table", predict)
    scores = alone.score_baselines(deal(rows, rows, num_sites=2))
    losses = [scores[name]["nll"] for name in ("alone", "mean", "pooled")]
    assert losses == pytest.approx(-np.log([0.6, 0.6, 0.8]), abs=1e-4)


def test_baselines_of_ordered_classes_have_their_semantic_distance(monkeypatch):
    rows = pd.DataFrame({"x": range(4), "label": [0, 0, 1, 1]})
    monkeypatch.setattr(alone, "predict_table", lambda *_: np.full((1, 4, 2), 0.5))
    scores = alone.score_baselines(deal(rows, rows, num_sites=2)._replace(positions=(1, 5)))
    assert [each["semantic_distance"] for each in scores.values()] == [2, 2, 2]


@pytest.mark.parametrize(("accuracy", "num_rounds"), [(0.4, 1), (0.7, 2), (0.99, 3)])
def test_fedavg_is_charged_only_for_the_rounds_that_it_needs(accuracy, num_rounds):
    fedavg = {"accuracy_by_round": [0.5, 0.7, 0.9, 0.9], "num_rounds": 4, "up": 40, "down": 80}
    expected = {"num_rounds": num_rounds, "up": 10 * num_rounds, "down": 20 * num_rounds}
    assert comparison.fedavg_cost(fedavg, accuracy) == expected


@pytest.mark.slow
def test_later_seeds_reuse_an_expensive_search(tmp_path, monkeypatch, tiny_case):
    one_round = partial(supervised.BaselineConfig, num_rounds=1)
    monkeypatch.setattr(supervised, "BaselineConfig", one_round)
    monkeypatch.setattr(evidence, "RESULTS", tmp_path)
    file = comparison.EXPERIMENT.file
    measure_or_exit(file, grid(case=[tiny_case], run=["fedavg"], seed=[0, 1]), comparison.measure)
    first, second = read_results(file)
    assert len(first["trials"]) > len(second["trials"]) == 1
    assert first["hyperparameters"] == second["hyperparameters"]
