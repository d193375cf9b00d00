"""Tests of sweep execution and trial metrics."""

import shutil
import subprocess
import sys
import time
from pathlib import Path

import pandas as pd
import pytest

from fedkd._utils.files import read_json
from fedkd.app.run.runner import pending_seeds
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import load_scenario
from fedkd.app.sweep.runner import run_sweep
from fedkd.app.sweep.sweep_plan import plan_sweep
from fedkd.federation.run_directory import RunDirectory
from tests.end_to_end.small import COMMAND, brief, same_result, small, write_scenario


@pytest.fixture
def finished(public_run: RunDirectory, tmp_path: Path) -> Scenario:
    """A scenario with a writable copy of a completed run."""
    scenario = small(tmp_path, public=True)
    shutil.copytree(public_run.root, scenario.folder(0))
    return scenario


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "name"), [([], "accuracy"), (["sweep.objective=test/nll"], "nll")]
)
def test_sweep_shows_the_chosen_metric_of_each_student(finished, tmp_path, changes, name) -> None:
    file = write_scenario(tmp_path / "small.toml", finished)
    grid = [f"clients.count=[{finished.clients.count}]"]
    results = run_sweep(plan_sweep(file, ["run.baselines=false", *changes], grid=grid))
    methods = read_json(RunDirectory(finished.folder(0)).result)["methods"]
    expected = {key: methods[key][name] for key in ("knot/mixture/size", "cross-entropy")}
    table = results.table.set_index("model")[results.objective]
    assert table.drop("local-only", errors="ignore").to_dict() == expected
    assert all(f"{value:.3f}" in results.report.read_text("utf-8") for value in expected.values())


@pytest.mark.slow
def test_sweep_shows_every_listed_baseline(tmp_path) -> None:
    changes = ["seeds=[0]", "data.max_samples=150", "data.transfer.max_samples=50"]
    changes += ["method=[{name='cross-entropy'}]", "teacher.max_steps=5", "student.max_steps=5"]
    changes += ["baseline.0.num_rounds=2", f"run.output_dir='{tmp_path}'"]
    plan = plan_sweep("knot-vs-baselines", changes, grid=["clients.partition.alpha=[10.0]"])
    results = run_sweep(plan)
    stored = read_json(plan.trials[0].folders[0].result)["baselines"]
    saved = pd.read_csv(results.folder / "scores.csv", index_col="model")["mean"]
    for name in ("fedavg", "local-only", "centralized"):
        assert saved[name] == pytest.approx(stored[name]["accuracy"])
    assert len(results.plot().axes[0].containers) == len(saved) == 4


def kill_after_one_run(folder: Path, *arguments: str) -> None:
    """Start a sweep and kill it as soon as one run completes."""
    command = [sys.executable, "-c", COMMAND, "sweep", *arguments]
    with subprocess.Popen(command, cwd=folder) as sweep:
        while not list(folder.rglob("DONE")):
            assert sweep.poll() is None
            time.sleep(0.05)
        sweep.kill()
    assert not list(folder.rglob("sweep.json"))


@pytest.mark.slow
@pytest.mark.long
def test_resumed_sweep_matches_uninterrupted_sweep(
    tmp_path: Path,
) -> None:
    grid, sweeps = "student.hidden_size=[0,8]", []
    for name in ("whole", "resumed"):
        work_dir = tmp_path / name
        work_dir.mkdir()
        file = write_scenario(work_dir / "small.toml", brief(work_dir / "runs"))
        if name == "resumed":
            kill_after_one_run(work_dir, str(file), "--grid", grid)
        sweeps.append(run_sweep(plan_sweep(file, grid=[grid])))
    one, two = (read_json(sweep.folder / "sweep.json") for sweep in sweeps)
    assert one == two
    for hidden in (0, 8):
        single = load_scenario(tmp_path / "whole" / "small.toml", [f"student.hidden_size={hidden}"])
        assert not pending_seeds(single), "`fedkd run` must be able to reuse the trial"
        other = load_scenario(
            tmp_path / "resumed" / "small.toml", [f"student.hidden_size={hidden}"]
        )
        assert same_result(RunDirectory(single.folder(0)), RunDirectory(other.folder(0)))


@pytest.mark.slow
def test_failed_trial_is_reported_and_other_trials_are_tabulated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_scenario(tmp_path / "small.toml", brief(tmp_path / "runs"))
    plan = plan_sweep(file, grid=["student.hidden_size=[0,8]"])
    broken = plan.trials[1].scenario.folder()

    from fedkd.app.sweep import trial_scores

    run = trial_scores.run_scenario

    def run_or_fail(scenario: Scenario, **options: object) -> object:
        if scenario.folder() == broken:
            raise ValueError("disk full")
        return run(scenario, **options)

    monkeypatch.setattr(trial_scores, "run_scenario", run_or_fail)
    results = run_sweep(plan)
    fine, faulty = (evaluated.result.error for evaluated in results.trials)
    assert fine == ""
    assert faulty.startswith("ValueError: disk full, test_run.py:")
    assert set(results.table.trial) == {1}
    for name in ("report.html", "sweep.json"):  # A message may quote private data.
        text = (results.folder / name).read_text(encoding="utf-8")
        assert "ValueError" in text and "disk full" not in text
