"""The quality suite scores correctly, notices a regression and stores what it compares with."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

from benchmarks.evidence import grid, read_results, write_results
from benchmarks.suite import __main__ as command
from benchmarks.suite import cohorts, splitting
from benchmarks.suite.cases import ADDED_DATA, CASES, DEFAULT_CASES, OWN_MODEL_CASES
from benchmarks.suite.report import by_case, format_report, regressions
from benchmarks.suite.scores import PooledData, owners, score, score_alone

SCORES = {"accuracy": 0.8, "auroc": 0.8, "nll": 0.5}


def accuracies(*values):
    return {seed: SCORES | {"accuracy": value} for seed, value in enumerate(values)}


def test_scores_match_a_calculation_by_hand():
    probs = np.array([[0.9, 0.1], [0.6, 0.4], [0.8, 0.2], [0.7, 0.3]])
    expected = {
        "accuracy": 0.75,
        "nll": -np.log([0.9, 0.6, 0.8, 0.3]).mean(),
        "auroc": 2 / 3,
        "predicted_observed": 1.0,
    }
    assert score(probs, np.array([0, 0, 0, 1])) == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        ((0.77, 0.87, 0.68), True),
        ((0.79, 0.89, 0.69), False),  # consistent, but small
        ((0.70, 0.93, 0.71), False),  # large, but within chance
        ((0.83, 0.93, 0.73), False),
    ],
)
def test_regression_must_be_large_and_beyond_chance(current, expected):
    assert bool(regressions(accuracies(*current), accuracies(0.8, 0.9, 0.7))) == expected


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"auroc": 0.782, "nll": 0.518}, {"auroc": 0.018}),
        ({"auroc": 0.79, "nll": 0.53}, {"nll": 0.03}),
        ({"auroc": 0.9, "nll": 0.4}, {}),
    ],
)
def test_each_metric_has_its_own_tolerance_and_direction(change, expected):
    assert regressions({0: SCORES | change}, {0: SCORES}) == pytest.approx(expected)


def test_small_losses_add_up_to_a_regression_against_the_release(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "STORED", tmp_path)
    for name, accuracy in (("0.4.0", 0.82), ("previous", 0.81)):
        record = {"case": "iris", "seed": 0, "student": SCORES | {"accuracy": accuracy}}
        write_results(tmp_path / f"{name}.json", [record])
    current = {"iris": accuracies(0.8)}
    assert command.compare(current, ["previous"]) == set()
    assert command.compare(current, command.parse_arguments([]).against) == {"iris"}


def test_small_federation_trains_on_its_rows_and_tests_on_the_rest(tmp_path):
    data = PooledData.of(CASES["iris"].scenario(0, tmp_path))
    assert np.bincount(owners(data.train)).tolist() == [30, 30, 30]
    assert len(data.test) == 60


def test_site_alone_gives_an_unseen_class_its_add_one_rate(tmp_path, monkeypatch):
    folder = tmp_path / "sites" / "hpc_jobs"
    folder.mkdir(parents=True)
    rows = pd.DataFrame({"x": np.arange(36) / 7, "site": ["a", "b"] * 18, "label": [0, 1] * 18})
    rows.to_csv(folder / "train.csv", index=False)
    rows.assign(label=1 - rows["label"]).to_csv(folder / "test.csv", index=False)
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    scores = score_alone(CASES["hpc_jobs"].scenario(0, tmp_path))["student"]
    assert scores["nll"] == pytest.approx(np.log(18 + 2), abs=1e-4)


@pytest.mark.parametrize(
    ("name", "cases"),
    [
        ("0.3.0", CASES.keys() - OWN_MODEL_CASES - ADDED_DATA.keys()),
        ("0.4.0", DEFAULT_CASES - ADDED_DATA.keys()),
        ("0.5.0", DEFAULT_CASES - ADDED_DATA.keys()),
        ("0.6.0", DEFAULT_CASES - ADDED_DATA.keys()),
        ("0.7.0", DEFAULT_CASES - ADDED_DATA.keys()),
        ("0.8.0", DEFAULT_CASES),
        ("0.10.0", DEFAULT_CASES),
        ("0.11.0", DEFAULT_CASES),
        ("0.12.0", DEFAULT_CASES),
        ("0.12.0-dp", DEFAULT_CASES),
        ("previous", DEFAULT_CASES),
        ("pooled", CASES),
        ("alone", OWN_MODEL_CASES),
    ],
)
def test_stored_runs_cover_every_case_and_seed(name, cases):
    records = read_results(command.STORED / f"{name}.json")
    keys = [{"seed": record["seed"], "case": record["case"]} for record in records]
    assert all(key in keys for key in grid(seed=command.SEEDS, case=cases))


def test_report_fits_80_columns():
    previous = by_case(read_results(command.STORED / "previous.json"), "student")
    lines = format_report(previous, previous, {}, previous, DEFAULT_CASES).splitlines()
    assert max(map(len, lines)) <= 80
    assert sum(line.endswith("!") for line in lines) == len(DEFAULT_CASES)


@pytest.mark.slow
def test_command_scores_classes_in_the_order_of_the_labels_and_stores_the_run(
    tmp_path, monkeypatch
):
    folder = tmp_path / "tables" / "car"
    folder.mkdir(parents=True)
    values = np.random.default_rng(0).uniform(0, 3, 900)
    frame = pd.DataFrame({"x": values, "label": np.array(["z", "m", "a"])[values.astype(int)]})
    frame[:700].to_csv(folder / "train.csv", index=False)
    frame[700:].to_csv(folder / "test.csv", index=False)
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    monkeypatch.setattr("benchmarks.suite.cases.NUM_CLIENTS", 2)
    monkeypatch.setattr(command, "OUTPUT", tmp_path / "output")
    monkeypatch.setattr(command, "STORED", tmp_path / "stored")
    assert command.main(["--cases", "car/iid", "--seeds", "0", "--save", "previous"]) == 0
    (record,) = read_results(tmp_path / "stored" / "previous.json")
    (pooled,) = read_results(tmp_path / "stored" / "pooled.json")
    assert record["student"]["accuracy"] > 0.9 and pooled["boosting"]["accuracy"] > 0.95


def test_skewed_sites_keep_one_size():
    labels = np.arange(300) % 3
    counts = pd.crosstab(splitting.skew_owners(labels, 10, seed=0), labels)
    assert counts.sum(axis=1).tolist() == [30] * 10
    assert counts.max(axis=1).mean() > 16  # about 13 without skew


def test_cost_of_splitting_pairs_the_seeds_and_fits_80_columns(capsys):
    def record(sites, seed, auroc):
        scores = SCORES | {"auroc": auroc, "ece": 0.1}
        costs = {"num_rounds": 5, "fit_seconds": 100.0}
        return {"case": f"gusto/equal/{sites}", "seed": seed, "student": scores} | costs

    few = [record("few", 0, 0.9), record("few", 1, 0.8)]
    many = [record("many", 1, 0.75)]
    assert splitting.gap(many, few + many) == pytest.approx(-0.05)
    assert splitting.gap(many, few[:1] + many) is None
    splitting.compare(few + many, few + many, {"0.10.0": many})
    assert [len(line) for line in capsys.readouterr().out.splitlines()] == [80] * 4


@pytest.mark.parametrize("partition", ["equal", "skew"])
def test_cohorts_share_no_row_with_their_test_set(partition, tmp_path, monkeypatch):
    folder = tmp_path / "shapes" / "sorlie"
    folder.mkdir(parents=True)
    rows = pd.DataFrame({"x": range(85), "label": np.arange(85) % 5})
    rows.to_csv(folder / "data.csv", index=False)
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    data = cohorts.split(f"sorlie/{partition}", seed=0)
    assert list(map(len, data.sites)) == [20, 20, 20]
    assert sorted(pd.concat([*data.sites, data.test])["x"]) == list(range(85))
