"""The summary's share of the rows that the student has learned from."""

import re

import numpy as np
import pytest

import fedkd


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "shares"),
    [({}, ["72", "20", "8"]), ({"algorithm": "one-shot"}, ["80", "20"]), ({"cv": 2}, ["100"])],
)
def test_summary_gives_the_share_of_rows_that_were_trained_on(
    arguments, shares, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    X = np.random.default_rng(0).normal(size=(400, 3))
    sites = [(rows, rows[:, 0] > 0) for rows in (X[:200], X[200:])]
    quick = {"run.baselines": False, "data.transfer.max_samples": 50}
    quick |= {} if "algorithm" in arguments else {"algorithm.rounds": 2}
    result = fedkd.fit(sites, overrides=quick, n_jobs=1, progress=False, **arguments)
    (field,) = re.findall(r"^Rows .*(?:\n .*)*", str(result), re.MULTILINE)
    assert re.findall(r"(\d+)%", field) == shares and "400" in field
