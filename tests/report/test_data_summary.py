"""The report's federated data summary agrees with the data, and names its caveats."""

from __future__ import annotations

import re

import numpy as np
import pytest

from fedkd.app.report.results import load_labels, read_result
from fedkd.app.report.sections.data_summary import data_summary_section
from fedkd.data.federation import split_federation
from fedkd.data.types import concat_inputs
from tests.classification.scenarios import hospitals, shops
from tests.patients import patients
from tests.report.html_page import Page
from tests.system.small import run

BRIEF = {"teacher.epochs": 1, "student.epochs": 1, "run.baselines": False}


def section(folder):
    result = read_result(folder)
    return data_summary_section(result, load_labels([result]))


def percentages(pattern, html):
    return {name: float(value) for name, value in re.findall(pattern + r"([\d.]+)%", html)}


@pytest.mark.slow
def test_summary_matches_the_pooled_training_data(tmp_path):
    rows = patients(900)
    scenario = hospitals(tmp_path, rows.assign(glucose=rows.glucose.where(rows.age > 40)), **BRIEF)
    html = section(run(scenario))
    federation = split_federation(scenario.data, scenario.labels, scenario.clients, 0)
    frame = concat_inputs(client.train.inputs for client in federation.clients).to_python()
    counts = np.bincount(np.concatenate([client.train.label for client in federation.clients]))
    shown = re.findall(r"(\d+) \([\d.]+%\)", Page(html).text)
    assert sorted({*map(int, shown)}) == pytest.approx(0.9 * np.sort(counts), abs=10)
    missing = percentages(r"<h4>(\w+) <span>", html)
    assert missing == pytest.approx({"glucose": 100 * frame.glucose.isna().mean()}, abs=2)
    wards = percentages(r"<td>(north|south|east|west)</td>.*?</span></td><td>", html)
    expected = 100 * frame.ward.value_counts(normalize=True)
    assert wards == pytest.approx(expected.to_dict(), abs=2)
    assert re.findall(r'data-caveat="(\w+)"', html) == ["perturbation"]


@pytest.mark.slow
def test_summary_of_noisy_statistics_says_so(tmp_path):
    html = section(run(hospitals(tmp_path, **{"privacy.epsilon": 1.0, "student.epochs": 1})))
    assert re.findall(r'data-caveat="(\w+)"', html) == ["noise"]


@pytest.mark.slow
def test_summary_of_texts_has_classes_but_no_words(tmp_path):
    html = section(run(shops(tmp_path, **BRIEF)))
    assert Page(html).tags.count("table") == 1


def test_run_with_public_samples_has_no_summary(public_run):
    assert not section(public_run)
