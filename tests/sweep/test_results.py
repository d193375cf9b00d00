"""Laws of the summary: what is best, what is as good, and what nothing beats."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from fedkd.sweep.evaluation import TrialResult
from fedkd.sweep.results import EvaluatedTrial
from tests.sweep.fake_results import COST, SCORE, fake_results, write_fake_page


@pytest.mark.parametrize("higher", [True, False])
@pytest.mark.parametrize("seed", range(5))
def test_frontier_holds_all_settings_that_no_other_one_beats(
    tmp_path: Path, seed: int, higher: bool
) -> None:
    draws = np.random.default_rng(seed).integers(0, 6, (12, 2)).astype(float)
    found = fake_results(
        tmp_path, [[score] for score in draws[:, 0]], list(draws[:, 1]), higher=higher
    )
    sign = 1 if higher else -1
    goods = np.stack([sign * draws[:, 0], -draws[:, 1]], axis=1)
    beaten = [any((other >= own).all() and (other > own).any() for other in goods) for own in goods]
    expected = {tuple(own) for own, lost in zip(goods, beaten, strict=True) if not lost}
    kept = [tuple(goods[number]) for number in found.pareto_front]
    assert sorted(kept) == sorted(expected)
    assert found.ranking[0] == int(goods[:, 0].argmax())


def test_settings_are_as_good_unless_every_seed_says_otherwise(tmp_path: Path) -> None:
    best, like, worse = [0.80, 0.81, 0.79, 0.82], [0.79, 0.82, 0.78, 0.82], [0.5, 0.52, 0.49, 0.51]
    assert fake_results(tmp_path, [worse, best, like], [1, 1, 1]).tied_with_best == [2]


def test_first_cost_in_which_settings_differ_is_weighed(tmp_path: Path) -> None:
    scores = [[0.5], [0.9]]
    assert fake_results(tmp_path, scores, [1000, 1001]).cost_metric == "size"
    found = fake_results(tmp_path, scores, [1000, 1100])
    assert found.cost_metric == COST
    assert list(found.compared_metrics) == [SCORE, COST]


def test_setting_that_was_given_up_is_no_candidate(tmp_path: Path) -> None:
    found = fake_results(tmp_path, [[0.5, 0.5], [0.9, 0.9]], [1, 1])
    pruned = EvaluatedTrial(found.trials[1].trial, TrialResult({0: {"knot": {SCORE: 0.9}}}))
    points = (found.trials[0], pruned)
    assert replace(found, trials=points).ranking == [0]


def test_page_shows_every_setting_and_leads_to_its_report(tmp_path: Path) -> None:
    page = write_fake_page(tmp_path, [[0.5, 0.6], [0.7, 0.8]], [100, 200]).read_text("utf-8")
    assert "fedkd run small.toml --set student.hidden_size=2" in page
    assert page.count('<table class="strips"') == page.count("<svg") == 1
    assert "No test row had a say" in page
