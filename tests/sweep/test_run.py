"""Tests of sweep execution and trial metrics."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import read_arrays, read_json, read_rows, write_json
from fedkd.app.experiment.runner import pending_seeds
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import load_scenario
from fedkd.app.sweep.plan import plan_sweep
from fedkd.app.sweep.runner import run_sweep
from fedkd.app.tasks.task_type import get_task
from fedkd.data.samples import Samples
from fedkd.data.server_data import ServerDataset
from fedkd.federation.run_directory import RunDirectory
from tests.system.small import COMMAND, brief, same_result, small, write_scenario

TRANSFER_METRICS = ("transfer/agreement", "transfer/cross_entropy")


@pytest.fixture
def finished(public_run: RunDirectory, tmp_path: Path) -> Scenario:
    """A scenario with a writable copy of a completed run."""
    scenario = small(tmp_path, public=True)
    shutil.copytree(public_run.root, scenario.folder(0))
    return scenario


def test_sweep_metrics_on_the_transfer_set_do_not_use_test_data(finished: Scenario) -> None:
    folder, task = RunDirectory(finished.folder(0)), get_task(finished)
    before = task.evaluate(finished, 0, TRANSFER_METRICS)
    assert set(before) == {"knot/mixture/size", "cross-entropy"}
    assert all(0 <= student["transfer/agreement"] <= 1 for student in before.values())
    tested = task.evaluate(finished, 0, ["test/accuracy"])
    for file in (folder.test_labels, folder.predictions_file, folder.public / "test.jsonl"):
        file.unlink()
    shutil.rmtree(folder.test_predictions)
    result = read_json(folder.result)
    for metrics in result["methods"].values():
        metrics["accuracy"] = 0.0
    write_json(folder.result, result)
    assert task.evaluate(finished, 0, TRANSFER_METRICS) == before
    assert task.evaluate(finished, 0, ["test/accuracy"]) != tested


def test_transfer_cross_entropy_depends_on_teacher_predictions(finished: Scenario) -> None:
    """Reversing the teachers' class order must increase the cross-entropy."""
    folder, task = RunDirectory(finished.folder(0)), get_task(finished)
    before = task.evaluate(finished, 0, TRANSFER_METRICS)
    for file in folder.transfer_predictions.glob("*/probs.npy"):
        np.save(file, np.load(file)[:, ::-1])
    after = task.evaluate(finished, 0, TRANSFER_METRICS)
    for key, student in before.items():
        assert after[key]["transfer/cross_entropy"] > student["transfer/cross_entropy"]


def test_server_validation_accuracy_matches_test_accuracy_on_same_data(finished: Scenario) -> None:
    folder, num_samples = RunDirectory(finished.folder(0)), 60
    texts = read_rows(folder.public / "test.jsonl")["text"][:num_samples]
    truth = np.load(folder.test_labels)["test"][:num_samples].astype(np.int64)
    validation = Samples(tuple(texts), truth, ("",) * num_samples)
    ServerDataset(validation.select([]), validation).write(folder.server)
    evaluated = get_task(finished).evaluate(finished, 0, ["server/accuracy"])
    predictions = read_arrays(folder.predictions_file)
    for key, student in evaluated.items():
        correct = predictions[f"probs/{key}"][:num_samples].argmax(axis=1) == truth
        assert student == {"server/accuracy": pytest.approx(correct.mean())}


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
    for trial in (*one["trials"], *two["trials"]):
        for student in trial["seeds"]["0"].values():
            assert student.pop("bytes") > 0  # A resumed run may repeat requests.
    assert one == two
    for hidden in (0, 8):
        single = load_scenario(tmp_path / "whole" / "small.toml", [f"student.hidden_size={hidden}"])
        assert not pending_seeds(single), "`fedkd run` must be able to reuse the trial"
        other = load_scenario(
            tmp_path / "resumed" / "small.toml", [f"student.hidden_size={hidden}"]
        )
        assert same_result(RunDirectory(single.folder(0)), RunDirectory(other.folder(0)))


@pytest.mark.slow
def test_failed_trial_is_reported_and_other_trials_are_ranked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_scenario(tmp_path / "small.toml", brief(tmp_path / "runs"))
    plan = plan_sweep(file, grid=["student.hidden_size=[0,8]"])
    broken = plan.trials[1].scenario.folder()

    from fedkd.app.sweep import evaluation

    run = evaluation.run_scenario

    def run_or_fail(scenario: Scenario, **options: object) -> object:
        if scenario.folder() == broken:
            raise ValueError("disk full")
        return run(scenario, **options)

    monkeypatch.setattr(evaluation, "run_scenario", run_or_fail)
    results = run_sweep(plan)
    fine, faulty = (evaluated.result.error for evaluated in results.trials)
    assert fine == ""
    assert faulty.startswith("ValueError: disk full, test_run.py:")
    assert results.ranking == [0]
    for name in ("report.html", "sweep.json"):  # A message may quote private data.
        text = (results.folder / name).read_text(encoding="utf-8")
        assert "ValueError" in text and "disk full" not in text
