"""The quality suite scores correctly, notices a regression and stores what it compares with."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

from benchmarks.evidence import grid, read_results
from benchmarks.suite import __main__ as command
from benchmarks.suite.cases import CASES
from benchmarks.suite.report import by_case, format_report, regresses
from benchmarks.suite.scores import score


def accuracies(*values):
    return {seed: {"accuracy": value} for seed, value in enumerate(values)}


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
    assert regresses(accuracies(*current), accuracies(0.8, 0.9, 0.7)) == expected


@pytest.mark.parametrize("name", ["0.3.0", "previous", "pooled"])
def test_stored_runs_cover_every_case_and_seed(name):
    records = read_results(command.STORED / f"{name}.json")
    keys = [{"seed": record["seed"], "case": record["case"]} for record in records]
    assert all(key in keys for key in grid(seed=command.SEEDS, case=CASES))


def test_report_fits_80_columns():
    previous = by_case(read_results(command.STORED / "previous.json"), "student")
    worse = {
        case: {seed: scores | {"accuracy": 0.0} for seed, scores in seeds.items()}
        for case, seeds in previous.items()
    }
    lines = format_report(worse, previous, {}).splitlines()
    assert max(map(len, lines)) <= 80
    assert sum(line.endswith("!") for line in lines) == len(CASES)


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
