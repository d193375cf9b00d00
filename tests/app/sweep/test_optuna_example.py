"""The Optuna example selects a student on validation data."""

import runpy
from pathlib import Path

import numpy as np
import pytest

EXAMPLE = Path(__file__).parents[3] / "examples" / "optuna_search.py"


@pytest.mark.slow
def test_optuna_example_selects_on_rows_outside_the_scenario(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    example = runpy.run_path(str(EXAMPLE))
    study = example["study"]
    validation = example["validation"]
    assert validation.index.intersection(example["scenario"]["data"]["source"].index).empty
    assert len({trial.value for trial in study.trials}) == len(study.trials) > 1
    probs = example["best"].student.predict_proba(validation)
    true_class_probs = probs[np.arange(len(validation)), validation["target"]]
    assert study.best_value == pytest.approx(-np.log(true_class_probs).mean(), abs=1e-5)
    assert study.best_value < np.log(3)  # better than guessing one of the three classes
