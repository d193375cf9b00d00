"""Run the README's Python examples on three small sites."""

from __future__ import annotations

import re
from ast import literal_eval
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedkd

README = (Path(__file__).parents[1] / "README.md").read_text("utf-8")
CHEAP = {"data.transfer.max_samples": 500, "run.baselines": False}

pytestmark = pytest.mark.slow


def patients(seed: int) -> pd.DataFrame:
    values = np.random.default_rng(seed).normal(size=(120, 2)).round(2)
    return pd.DataFrame(values, columns=["dose", "weight"]).assign(disease=values.sum(axis=1) > 0)


SITES = [patients(seed) for seed in range(3)]
NEW = patients(3)


@pytest.mark.parametrize("block", re.findall(r"^```python\n(.*?)^```", README, re.S | re.M))
def test_example_trains_a_student(block, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(fedkd, "fit", partial(fedkd.fit, overrides=CHEAP))
    names = {"fedkd": fedkd, "sites": SITES, "new_patients": NEW.drop(columns="disease")}
    exec(block, names)
    assert names["result"].student.score(NEW, NEW.disease) > 0.8
    assert names["result"].client_models["site-0"].score(NEW, NEW.disease) > 0.8


def test_one_file_algorithm_trains_a_student(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ((name, code),) = re.findall(r'^```python title="(.+?)"\n(.*?)^```', README, re.S | re.M)
    Path(name).write_text(code, "utf-8")
    (overrides,) = re.findall(r"`overrides=(.+?)`", README)
    result = fedkd.fit(SITES, label="disease", overrides=literal_eval(overrides) | CHEAP)
    assert result.student.score(NEW, NEW.disease) > 0.8
    steps = [entry["request"].partition("/")[0] for entry in result.seeds[0].records("ledger")]
    assert steps.count("vote") == len(SITES)
