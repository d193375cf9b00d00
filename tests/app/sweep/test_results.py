"""Tests of a grid's table and report."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from fedkd.app.sweep.trial_scores import TrialResult
from tests.app.report.html_page import Page
from tests.app.sweep.fake_results import SCORE, fake_results, write_fake_page


def test_table_has_the_mean_of_each_trial_in_grid_order(tmp_path: Path) -> None:
    table = fake_results(tmp_path, [[0.5, 0.6], [0.9, 0.8], [0.1, 0.2]]).table
    assert list(table["student.hidden_size"]) == [1, 2, 4]
    assert list(table[SCORE]) == pytest.approx([0.55, 0.85, 0.15])


def test_table_has_every_student_even_without_a_score(tmp_path: Path) -> None:
    results = fake_results(tmp_path, [[0.5]])
    entry = replace(results.trials[0], result=TrialResult({0: {"knot": {SCORE: 0.9}, "kd": {}}}))
    table = replace(results, trials=(entry,)).table
    assert list(table.model) == ["knot", "kd"]
    np.testing.assert_allclose(table[SCORE], [0.9, np.nan])


def test_sweep_report_charts_and_links_each_trial(tmp_path: Path) -> None:
    page = write_fake_page(tmp_path, [[0.5, 0.6], [0.7, 0.8]]).read_text("utf-8")
    assert page.count('<table class="strips"') == 1
    assert page.count('/report.html"') == 2
    assert all(mean in Page(page).text for mean in ("0.550", "0.750"))
