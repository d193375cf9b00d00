"""The quality suite scores correctly, notices a regression and stores what it compares with."""

import numpy as np
import pandas as pd
import pytest

from benchmarks import evidence
from benchmarks.suite import __main__ as command
from benchmarks.suite.best import TOLERANCES, accept, read_best, regressions
from benchmarks.suite.cases import CASES, DEFAULT_CASES, SEEDS
from benchmarks.suite.federations import FEDERATIONS
from benchmarks.suite.report import format_report
from benchmarks.suite.scores import PooledData, owners, score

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


def test_small_losses_add_up_to_a_regression_against_the_best(tmp_path, monkeypatch):
    monkeypatch.setattr(evidence, "RESULTS", tmp_path)
    for accuracy in (0.81, 0.82, 0.81):
        accept({"iris": accuracies(*[accuracy] * 3)}, None)
    assert command.compare({"iris": accuracies(0.81)}, None) == set()
    worse = {"iris": accuracies(0.8, 0.8, 0.8)}
    assert command.compare(worse, None) == {"iris"}
    assert command.compare(worse, 8.0) == set()
    accept(worse, None)
    assert read_best(None) == worse


def test_small_federation_trains_on_its_rows_and_tests_on_the_rest(tmp_path):
    data = PooledData.of(CASES["iris"].scenario(0, tmp_path))
    assert np.bincount(owners(data.train)).tolist() == [30, 30, 29]  # One is also a test row.
    assert len(data.test) == 60


@pytest.mark.parametrize(
    ("epsilon", "cases"), [(None, {*DEFAULT_CASES, *FEDERATIONS}), (8.0, set(DEFAULT_CASES))]
)
def test_best_scores_cover_every_case_seed_and_metric(epsilon, cases):
    best = read_best(epsilon)
    assert best.keys() >= cases
    assert all(best[case][seed].keys() == TOLERANCES.keys() for case in cases for seed in SEEDS)


def test_report_fits_80_columns():
    best = read_best(None)
    lines = format_report(best, {}, best, best.keys()).splitlines()
    assert max(map(len, lines)) <= 80
    assert sum(line.endswith("!") for line in lines) == len(best)


@pytest.mark.slow
def test_command_scores_classes_in_the_order_of_the_labels_and_resumes(tmp_path, monkeypatch):
    folder = tmp_path / "tables" / "car"
    folder.mkdir(parents=True)
    values = np.random.default_rng(0).uniform(0, 3, 900)
    frame = pd.DataFrame({"x": values, "label": np.array(["z", "m", "a"])[values.astype(int)]})
    frame[:700].to_csv(folder / "train.csv", index=False)
    frame[700:].to_csv(folder / "test.csv", index=False)
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    monkeypatch.setattr("benchmarks.suite.cases.NUM_CLIENTS", 2)
    monkeypatch.setattr(command, "OUTPUT", tmp_path / "output")
    assert command.main(["--cases", "car/iid", "--seeds", "0"]) == 0
    (file,) = (tmp_path / "output").iterdir()
    (record,) = evidence.read_results(file)
    assert record["student"]["accuracy"] > 0.9
    monkeypatch.setattr(command, "score_fedkd", None)
    assert command.main(["--cases", "car/iid", "--seeds", "0"]) == 0
