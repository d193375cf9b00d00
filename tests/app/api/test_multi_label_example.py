"""The reductions in ``examples/multi_label.py``, and the refusals that point to them."""

import runpy
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

import fedkd

FILE = "examples/multi_label.py"
example = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[3] / FILE)))


def test_class_frequencies_convert_back_to_label_frequencies():
    site = pd.DataFrame({"x": 1, "a": [1, 1, 1, 0], "b": [0, 0, 1, 0], "unseen": 0}, index=[7] * 4)
    labels = ["b", "a", "unseen"]
    repeated = example.to_reference(site, labels, "north")
    assert list(repeated.groupby(example.SAMPLE).size()) == [2, 2, 3, 1]
    combined = example.to_powerset(site, labels)
    for rows, convert in ((repeated, example.from_reference), (combined, example.from_powerset)):
        assert not set(labels) & set(rows)
        frequencies = rows[example.TARGET].value_counts(normalize=True).to_frame().T
        np.testing.assert_allclose(convert(frequencies, labels), [[0.25, 0.75, 0]])


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_both_reductions_learn_overlapping_labels(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(example.UNSCORED, "data.transfer.max_samples", 200)
    monkeypatch.setitem(example.UNSCORED, "algorithm.rounds", 1)
    data = pd.DataFrame(np.random.default_rng(0).uniform(-1, 1, (260, 2)), columns=["u", "v"])
    data = data.assign(a=data.u > 0, b=data.v > 0)
    scores = example.compare({"north": data[:80], "south": data[80:160]}, data[160:], ["a", "b"])
    assert scores["chance"] < 0.6 and scores.drop("chance").min() > 0.85


@pytest.mark.parametrize(
    "site",
    [
        (np.ones((40, 3)), np.ones((40, 2))),
        (np.ones((40, 3, 3)), np.ones((40, 2))),
        pd.DataFrame({"x": np.arange(40) / 7, "label": [["a"], ["a", "b"]] * 20}),
        pd.DataFrame({"x": np.arange(40) / 7, "label": [["a", "c"], ["a", "b"]] * 20}),
        (np.arange(80).reshape(40, 2) / 7, [[0], [0, 1]] * 20),
    ],
)
def test_refusal_points_to_the_example(site, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match=FILE):
        fedkd.fit([site, site])


def test_list_of_label_columns_points_to_the_example(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    site = pd.DataFrame({"x": np.arange(40) / 7, "a": [0, 1] * 20, "b": [1, 0] * 20})
    with pytest.raises((TypeError, ValueError), match=FILE):
        fedkd.fit([site, site], ["a", "b"])
