"""Tests of trial ranking, statistical ties and the Pareto front."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from fedkd.app.sweep.evaluation import TrialResult
from fedkd.app.sweep.results import EvaluatedTrial
from fedkd.app.sweep.summary import describe_sweep
from tests.errors import codes
from tests.report.html_page import Page
from tests.sweep.fake_results import COST, SCORE, fake_results, write_fake_page


@pytest.mark.parametrize("higher", [True, False])
@pytest.mark.parametrize("seed", range(5))
def test_pareto_front_matches_brute_force(tmp_path: Path, seed: int, higher: bool) -> None:
    draws = np.random.default_rng(seed).integers(0, 6, (12, 2)).astype(float)
    results = fake_results(
        tmp_path, [[score] for score in draws[:, 0]], list(draws[:, 1]), higher=higher
    )
    sign = 1 if higher else -1
    utilities = np.stack([sign * draws[:, 0], -draws[:, 1]], axis=1)
    dominated = [
        any((other >= point).all() and (other > point).any() for other in utilities)
        for point in utilities
    ]
    expected = {
        tuple(point)
        for point, is_dominated in zip(utilities, dominated, strict=True)
        if not is_dominated
    }
    front = [tuple(utilities[index]) for index in results.pareto_front]
    assert sorted(front) == sorted(expected)
    assert results.ranking[0] == int(utilities[:, 0].argmax())


def test_trials_tie_with_best_unless_significantly_worse(tmp_path: Path) -> None:
    best, similar, worse = (
        [0.80, 0.81, 0.79, 0.82],
        [0.79, 0.82, 0.78, 0.82],
        [0.5, 0.52, 0.49, 0.51],
    )
    assert fake_results(tmp_path, [worse, best, similar], [1, 1, 1]).tied_with_best == [2]


def test_pareto_cost_axis_skips_nearly_constant_metrics(tmp_path: Path) -> None:
    scores = [[0.5], [0.9]]
    assert fake_results(tmp_path, scores, [1000, 1001]).cost_metric == "size"
    results = fake_results(tmp_path, scores, [1000, 1100])
    assert results.cost_metric == COST
    assert list(results.compared_metrics) == [SCORE, COST]


def test_trial_without_a_score_for_every_seed_is_excluded_from_ranking(tmp_path: Path) -> None:
    results = fake_results(tmp_path, [[0.5, 0.5], [0.9, 0.9]], [1, 1])
    partial = EvaluatedTrial(results.trials[1].trial, TrialResult({0: {"knot": {SCORE: 0.9}}}))
    trials = (results.trials[0], partial)
    assert replace(results, trials=trials).ranking == [0]


def test_sweep_report_shows_summary_charts_and_best_trial_command(tmp_path: Path) -> None:
    scores, costs = [[0.5, 0.6], [0.7, 0.8]], [100, 200]
    page = write_fake_page(tmp_path, scores, costs).read_text("utf-8")
    assert "fedkd run SCENARIO --set student.hidden_size=2" in page
    assert page.count('<table class="strips"') == page.count("<svg") == 1
    summary = describe_sweep(fake_results(tmp_path, scores, costs))
    assert "selected_on_test_set" not in codes(summary)
    assert all(sentence in Page(page).text for sentence in summary)


def test_agreement_objective_warns_when_the_targets_are_swept(tmp_path: Path) -> None:
    results = fake_results(tmp_path, [[0.5, 0.6], [0.7, 0.8]], [1, 1])
    assert results.objective == "transfer/agreement"
    assert "targets_differ" not in codes(describe_sweep(results))
    assert "targets_differ" in codes(describe_sweep(replace(results, keys=("method.0.weights",))))
