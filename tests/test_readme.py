"""Run the README's Python examples."""

from __future__ import annotations

import re
from ast import literal_eval
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedkd
from tests.shell import assert_ends_with_table

README = (Path(__file__).parents[1] / "README.md").read_text("utf-8")
CHEAP = {"data.transfer.max_samples": 500, "run.baselines": False}

pytestmark = pytest.mark.slow


def patients(seed: int) -> pd.DataFrame:
    values = np.random.default_rng(seed).normal(size=(120, 2)).round(2)
    return pd.DataFrame(values, columns=["dose", "weight"]).assign(disease=values.sum(axis=1) > 0)


SITES = [patients(seed) for seed in range(3)]
NEW = patients(3)


def test_example_runs_as_pasted_and_prints_its_output(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (code,) = re.findall(r"^```python\n(.*?)^```", README, re.S | re.M)
    output = re.search(r"^```text\n(.*?)^```", README, re.S | re.M)[1]
    names = {}
    exec(code, names)
    assert_ends_with_table(capsys.readouterr().out, output, tolerance=0.035)
    rows = names["patients"]
    assert names["result"].student.score(rows, rows.target) > 0.9
    assert names["result"].client_models["site-0"].score(rows, rows.target) > 0.9


def test_one_file_algorithm_trains_a_student(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ((name, code),) = re.findall(r'^```python title="(.+?)"\n(.*?)^```', README, re.S | re.M)
    Path(name).write_text(code, "utf-8")
    (overrides,) = re.findall(r"`overrides=(.+?)`", README)
    result = fedkd.fit(SITES, label="disease", overrides=literal_eval(overrides) | CHEAP)
    assert result.student.score(NEW, NEW.disease) > 0.8
    steps = [entry["request"].partition("/")[0] for entry in result.seeds[0].records("ledger")]
    assert steps.count("vote") == len(SITES)
