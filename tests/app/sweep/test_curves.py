"""Sweeps over epsilon: their baselines, numbers and figure."""

import math
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from scipy import stats

import fedkd
from fedkd.app.binding.python_inputs import open_scenario
from fedkd.app.report.metrics import aggregate_seeds
from fedkd.app.sweep.curves import plan_budgets
from fedkd.app.sweep.figure import make_figure
from fedkd.app.sweep.points import Trial
from fedkd.app.sweep.sweep_plan import plan_sweep
from fedkd.app.sweep.trial_scores import TrialResult
from fedkd.federation.privacy.description import describe_collusion
from fedkd.federation.privacy.guarantee import max_unmasked_epsilon
from fedkd.results.seed_result import read_result
from tests.app.sweep.fake_results import fake_curves, fake_results


@pytest.fixture
def scenario(tmp_path):
    """A tiny table with two methods and a quick DP-FedAvg."""
    rng = np.random.default_rng(0)
    labels = np.arange(300) % 2
    frame = pd.DataFrame({"x": rng.normal(labels).clip(-4, 4), "label": labels})
    schema = tmp_path / "schema.json"
    limits = '"constraints": {"minimum": -4, "maximum": 4}'
    schema.write_text(f'{{"fields": [{{"name": "x", "type": "number", {limits}}}]}}')
    data = {"source": frame, "input_type": "table", "schema": schema}
    return {
        "seeds": [0, 1],
        "data": data | {"transfer": {"max_samples": 100}},
        "clients": {"count": 2},
        "student": {"hidden_sizes": [], "epochs": 2},
        "method": ["cross-entropy", "logit-average"],
        "baseline": [{"name": "dp-fedavg", "num_rounds": 3, "learning_rate": 0.3}],
        "algorithm": {"name": "one-shot"},
        "run": {"output_dir": tmp_path},
    }


@pytest.mark.slow
def test_sweep_over_epsilon_tabulates_each_run_at_its_own_epsilon(scenario):
    grid = {"privacy.epsilon": np.array([0.5, 2.0])}
    results = fedkd.sweep(scenario, grid, {"privacy.statistics_only": True})
    table = results.table.set_index(["model", "epsilon"])
    pd.testing.assert_frame_equal(
        pd.read_csv(results.folder / "privacy-utility.csv"), results.table
    )
    for epsilon, entry in zip((0.5, 2.0), results.trials, strict=False):
        seeds = [read_result(folder) for folder in entry.trial.folders]
        assert all(list(seed.methods) == ["cross-entropy", "logit-average"] for seed in seeds)
        for model in ("cross-entropy", "logit-average", "statistics-alone", "dp-fedavg"):
            rows = [(s.baselines | s.methods).get(model, s.methods["cross-entropy"]) for s in seeds]
            values = [row["accuracy"] for row in rows]
            point = table.loc[model, epsilon]
            assert point["mean"] == pytest.approx(np.mean(values)) and not point.has_teachers
            error = stats.t.ppf(0.975, 1) * stats.sem(values)
            assert point.high - point["mean"] == pytest.approx(error, abs=1e-9)
        costs = fedkd.run(entry.trial.scenario).metrics.epsilon
        assert costs[["cross-entropy", "dp-fedavg"]].tolist() == pytest.approx([epsilon] * 2, 1e-3)
        assert costs["centralized"] == math.inf
    assert table.loc["logit-average", math.inf].has_teachers
    assert ("centralized", math.inf) in table.index
    assert all((results.folder / f"privacy-utility.{kind}").is_file() for kind in ("png", "pdf"))


@pytest.mark.slow
def test_budgets_with_teachers_get_another_run_for_the_statistics_alone(scenario):
    changes = {"seeds": [0], "data.transfer.from": "train", "teacher.hidden_sizes": []}
    changes["privacy.mechanism"] = {"name": "dp-sgd", "steps": 2}
    results = fedkd.sweep(scenario, {"privacy.epsilon": [1, 8]}, changes)
    runs = [read_result(entry.trial.folders[0]) for entry in results.trials]
    alone = [run.methods["cross-entropy"]["accuracy"] for run in runs if not run.has_teachers]
    table = results.table.set_index(["model", "epsilon"])
    assert table.loc["statistics-alone", "mean"].to_dict() == dict(zip((1, 8), alone, strict=True))
    assert table.loc[("logit-average", 8), "mean"] == runs[1].methods["logit-average"]["accuracy"]


@pytest.mark.slow
def test_votes_are_one_curve_and_methods_are_compared_on_dp_teachers(scenario):
    changes = {"seeds": [0], "algorithm": {"name": "votes", "rounds": 2}}
    changes |= {"teacher.hidden_sizes": [], "privacy.epsilon": 8}
    results = fedkd.sweep(scenario, {"privacy.epsilon": [4, 8]}, changes)
    scores = results.table.query("epsilon == 8").set_index("model")["mean"]
    others = {"private-votes", "statistics-alone", "dp-fedavg"}
    assert set(scores.index) == {"cross-entropy", "logit-average"} | others
    trials = (entry.trial for entry in results.trials)
    *_, taught = (t for t in trials if t.scenario.plan.privacy.mechanism.name == "dp-sgd")
    assert (
        scores["logit-average"]
        == read_result(taught.folders[0]).methods["logit-average"]["accuracy"]
    )


@pytest.mark.slow
def test_statistics_alone_get_the_whole_budget_and_the_same_trust():
    changes = ["privacy.mechanism.name=dp-sgd", "privacy.delta=1e-6", "privacy.epsilon=1"]
    changes += ["data.transfer={from='train', max_samples=1000}"]
    plan = plan_sweep("no-public-data", changes, grid=["privacy.epsilon=[1, 8]"])
    for epsilon, budget in zip((1, 8), plan.budgets, strict=True):
        assert budget.trial.scenario.plan.has_teachers
        alone = budget.statistics.scenario.plan
        assert (alone.has_teachers, alone.privacy.epsilon, alone.privacy.delta) == (
            False,
            epsilon,
            1e-6,
        )
        assert not budget.reference.scenario.plan.privacy.uses_dp
    assert len(plan.trials) == 3, "both budgets share the run without DP"


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_sweep_without_baselines_shows_the_cost_of_dp_and_of_collusion(scenario):
    del scenario["baseline"], scenario["algorithm"]
    changes = {"seeds": [0], "run.baselines": False, "privacy.secure_aggregation": True}
    changes |= {"clients.count": 3, "algorithm.rounds": 2, "method": ["cross-entropy"]}
    results = fedkd.sweep(scenario, {"privacy.epsilon": [4, 8]}, changes)
    assert set(results.table.epsilon) == {4, 8, math.inf}
    for entry in results.trials[:2]:
        worst = max_unmasked_epsilon(entry.trial.folders[0].records("ledger"))
        assert describe_collusion(worst) in results.report.read_text("utf-8")


def test_reference_accepts_the_cells_that_dp_clips(scenario):
    scenario["data"]["source"].loc[:9, "x"] = 5.0
    with open_scenario(scenario, {"privacy.epsilon": 1}) as private:
        (budget,) = plan_budgets([Trial({}, private)])
    assert fedkd.plan(budget.reference.scenario).num_test == 60


def test_one_seed_has_the_interval_of_the_test_set():
    curves = fake_curves()
    points = tuple(replace(p, stats=aggregate_seeds([0.7], 0.03)) for p in curves.points)
    curves = replace(curves, seeds=(0,), points=points)
    assert np.allclose(curves.to_frame()[["low", "high"]], [0.67, 0.73])
    (ax,) = make_figure(curves).axes
    ends = [bars.lines[2][0].get_segments()[0][:, 1] for bars in ax.containers]
    assert np.allclose(ends, [0.67, 0.73])


@pytest.mark.slow
def test_python_sweep_warns_of_a_failed_trial_and_prints_the_others(tmp_path, monkeypatch):
    results = fake_results(tmp_path, [[0.875], [0.5]])
    failed = replace(results.trials[1], result=TrialResult({}, "the cause"))
    results = replace(results, trials=(results.trials[0], failed))
    monkeypatch.setattr("fedkd.app.sweep.runner.run_sweep", lambda plan: results)
    with pytest.warns(RuntimeWarning, match="the cause"):
        fedkd.sweep("no-public-data", {"algorithm.rounds": [1, 2]}, {"run.output_dir": tmp_path})
    assert "0.875" in repr(results) and len(repr(results)) < 1000


@pytest.mark.slow
def test_figure_marks_every_score_once_in_one_panel_per_setting():
    curves = fake_curves(("a", "b", "c"))
    figure = make_figure(curves)
    for ax, setting in zip(figure.axes, curves.guarantees, strict=True):
        marked = sorted(bars.lines[0].get_ydata()[0] for bars in ax.containers)
        points = [p for p in curves.points if p.setting == setting and p.kind != "reference"]
        assert marked == sorted({point.stats.interval.mean for point in points})


def test_markers_stand_side_by_side_even_if_their_scores_are_equal():
    figure = make_figure(fake_curves())
    figure.draw_without_rendering()
    (ax,) = figure.axes
    markers = [bars.lines[0] for bars in ax.containers]
    pixels = sorted(ax.transData.transform(marker.get_xydata())[0, 0] for marker in markers)
    assert min(np.diff(pixels)) > markers[0].get_markersize() * figure.dpi / 72
    assert ax.bbox.x0 < pixels[0] and pixels[-1] < ax.bbox.x1


@pytest.mark.parametrize(("other", "has_variant"), [("kd", False), ("lelp/random", True)])
def test_legend_names_variants_only_to_tell_them_apart(other, has_variant):
    curves = fake_curves()
    names = {"knot": "lelp/pca", "kd": other}
    points = tuple(replace(p, model=names.get(p.model, p.model)) for p in curves.points)
    label = make_figure(replace(curves, points=points)).legends[0].get_texts()[0].get_text()
    assert label.startswith("LELP") and ("pca" in label) == has_variant


def test_figure_that_the_user_saves_has_no_type_3_fonts(tmp_path):
    make_figure(fake_curves()).savefig(file := tmp_path / "plot.pdf")
    assert b"/Type3" not in file.read_bytes()
