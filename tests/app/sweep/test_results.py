"""Tests of a grid's table and report."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedkd.app.sweep.page import write_sweep_page
from fedkd.app.sweep.points import Trial, iter_grid
from fedkd.app.sweep.results import EvaluatedTrial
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


def test_table_and_csv_mark_a_method_that_fell_back(tmp_path: Path) -> None:
    results = fake_results(tmp_path, [[0.5], [0.6]])
    first, second = results.trials
    marked = replace(first, result=replace(first.result, fallbacks={"knot": "fell back to kd"}))
    results = replace(results, trials=(marked, second))
    for table in (results.table, results.grid_curves.to_frame()):
        assert table.note.fillna("").tolist() == ["fell back to kd", ""]


def test_sweep_report_charts_and_links_each_trial(tmp_path: Path) -> None:
    page = write_fake_page(tmp_path, [[0.5, 0.6], [0.7, 0.8]]).read_text("utf-8")
    assert page.index("<svg") < page.index("<table")
    assert page.count('/report.html"') == 2
    assert all(mean in Page(page).text for mean in ("0.550", "0.750"))


def grid_results(folder, grid, models):
    """Build the results of two seeds, in which ``models(number, params)`` has the first's scores.

    The second seed scores 0.02 more.
    """
    results = fake_results(folder, [[0.0, 0.0]])
    trials = []
    for number, params in enumerate(iter_grid(grid)):
        scores = models(number, params).items()
        seeds = {s: {name: {SCORE: value + 0.02 * s} for name, value in scores} for s in (0, 1)}
        result = TrialResult(seeds, baselines={"fedavg": "baseline"})
        trials.append(EvaluatedTrial(Trial(params, results.trials[0].trial.scenario), result))
    return replace(results, keys=tuple(grid), trials=tuple(trials))


def rising(number, params):
    return {"knot": 0.1 * number, "fedavg": 0.1 * number + 0.05}


def markers(ax):
    """Return the horizontal position, mean and half-length of each error bar, from the left."""
    bars = (container.lines[2][0].get_segments()[0] for container in ax.containers)
    return np.array(sorted((x, (low + high) / 2, (high - low) / 2) for (x, low), (_, high) in bars))


@pytest.mark.parametrize(
    ("values", "order", "positions"),
    [
        ([2, 0, 3], [1, 0, 2], [0, 2 / 3, 1]),
        ([0.1, 100.0, 1.0], [0, 2, 1], [0, 1 / 3, 1]),
        ([0, 8, 512], [0, 1, 2], [0, 0.5, 1]),
        (["size", "bias", "norm"], [0, 1, 2], None),
        ([True, False], [0, 1], None),
        ([{"by": "iid"}, {"by": "dirichlet", "alpha": 0.1}], [0, 1], None),
        ([[1, 2], "auto", 3], [0, 1, 2], None),
        ([5], [0], None),
    ],
)
def test_figure_has_the_mean_and_spread_of_every_model_at_any_value(
    tmp_path, values, order, positions
):
    (ax,) = grid_results(tmp_path, {"a.b": values}, rising).plot().axes
    _, means, spreads = markers(ax).T
    assert means == pytest.approx([0.1 * n + gap for n in order for gap in (0.01, 0.06)])
    assert spreads == pytest.approx(np.std([0, 0.02], ddof=1))
    segments = [line for line in ax.lines if len(line.get_xdata()) == 2 and line.get_ls() != "None"]
    assert len(segments) == (2 * (len(values) - 1) if positions else 0)
    assert not positions or ax.get_xticks() == pytest.approx(positions)


def test_numeric_key_is_the_axis_and_other_keys_get_panels(tmp_path):
    grid = {"clients.count": [2, 4], "student.model": ["bow", "mlp", "cnn"]}
    results = grid_results(tmp_path, grid, rising)
    panels = results.plot().axes
    for index, (ax, model) in enumerate(zip(panels, grid["student.model"], strict=True)):
        assert model in ax.get_title("left") and ax.get_xlabel() == "clients.count"
        assert markers(ax)[::2, 1] == pytest.approx([0.1 * index + 0.01, 0.1 * index + 0.31])


@pytest.mark.parametrize(
    ("names", "curves"),
    [
        (["knot/sum/size", "knot/sum/bias"], ["knot/sum", "kd"]),
        (["knot", "lelp"], ["knot", "kd", "lelp"]),
        (["kd/norm", "kd/bias"], ["kd/norm", "kd", "kd/bias"]),
    ],
)
def test_student_that_the_grid_renames_keeps_one_curve(tmp_path, names, curves):
    results = grid_results(tmp_path, {"a": [1, 2]}, lambda n, _: {names[n]: 0.5, "kd": 0.4})
    assert list(results.grid_curves.by_model("")) == curves
    assert list(results.table.model[::2]) == names


def test_sweep_saves_every_seed_of_every_model_and_a_pdf(tmp_path):
    results = grid_results(tmp_path, {"a": [0.1, 1.0]}, rising)
    write_sweep_page(results)
    saved = pd.read_csv(results.folder / "scores.csv")
    assert list(zip(saved.a, saved.model, strict=True)) == [
        (a, model) for a in (0.1, 1.0) for model in ("knot", "fedavg")
    ]
    seeds = saved[["seed 0", "seed 1"]].to_numpy()
    np.testing.assert_allclose(seeds, np.array([[0], [0.05], [0.1], [0.15]]) + np.array([0, 0.02]))
    for frame, columns in ((saved, ["mean", "std"]), (results.table, [SCORE, f"{SCORE}_std"])):
        np.testing.assert_allclose(frame[columns].T, [seeds.mean(1), seeds.std(1, ddof=1)])
    assert (results.folder / "scores.pdf").is_file()
