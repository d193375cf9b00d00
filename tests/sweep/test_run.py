"""A sweep is its runs: side by side or not, they are those of ``fedkd run``."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import psutil
import pytest

from fedkd._utils.files import read_arrays, read_json, read_rows, write_json
from fedkd.data.samples import TextDataset
from fedkd.data.server_data import ServerDataset
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import load_scenario
from fedkd.sweep.evaluation import is_complete
from fedkd.sweep.plan import plan_sweep
from fedkd.sweep.points import Trial
from fedkd.sweep.runner import run_sweep
from fedkd.task import get_task
from tests.system.small import COMMAND, same_result, small, write_scenario

WITHOUT_LABELS = ("transfer/agreement", "transfer/cross_entropy")


@pytest.fixture
def finished(honest: RunDirectory, tmp_path: Path) -> Scenario:
    """A scenario with a finished seed in a folder that a test may change."""
    scenario = small(tmp_path)
    shutil.copytree(honest.root, scenario.folder(0))
    return scenario


def test_measures_without_labels_read_no_test_row(finished: Scenario) -> None:
    folder, task = RunDirectory(finished.folder(0)), get_task(finished)
    before = task.evaluate(finished, 0, WITHOUT_LABELS)
    assert set(before) == {"knot/mixture/size", "cross-entropy"}
    assert all(0 <= student["transfer/agreement"] <= 1 for student in before.values())
    tested = task.evaluate(finished, 0, ["test/accuracy"])
    for file in (folder.test_labels, folder.predictions_file, folder.public / "test.jsonl"):
        file.unlink()
    shutil.rmtree(folder.test_predictions)
    result = read_json(folder.result)
    for figures in result["methods"].values():
        figures["accuracy"] = 0.0
    write_json(folder.result, result)
    assert task.evaluate(finished, 0, WITHOUT_LABELS) == before
    assert task.evaluate(finished, 0, ["test/accuracy"]) != tested


def test_agreement_is_with_what_the_teachers_say(finished: Scenario) -> None:
    """Students agree less with teachers whose answers are turned round."""
    folder, task = RunDirectory(finished.folder(0)), get_task(finished)
    before = task.evaluate(finished, 0, WITHOUT_LABELS)
    for file in folder.transfer_predictions.glob("*/probs.npy"):
        np.save(file, np.load(file)[:, ::-1])
    after = task.evaluate(finished, 0, WITHOUT_LABELS)
    for key, student in before.items():
        assert after[key]["transfer/cross_entropy"] > student["transfer/cross_entropy"]


def test_measures_on_the_server_s_rows_are_those_of_the_report(finished: Scenario) -> None:
    """Students are as right on them as they were when these were test rows."""
    folder, rows = RunDirectory(finished.folder(0)), 60
    texts = read_rows(folder.public / "test.jsonl")["text"][:rows]
    truth = np.load(folder.test_labels)["test"][:rows].astype(np.int64)
    judged = TextDataset(tuple(texts), truth, ("",) * rows)
    ServerDataset(judged.select([]), judged).write(folder.server)
    measured = get_task(finished).evaluate(finished, 0, ["server/accuracy"])
    predictions = read_arrays(folder.predictions_file)
    for key, student in measured.items():
        right = predictions[f"probs/{key}"][:rows].argmax(axis=1) == truth
        assert student == {"server/accuracy": pytest.approx(right.mean())}


def kill_after_one_run(folder: Path, *arguments: str) -> None:
    """Run a command on two processes until a run below this folder is done, and then kill it."""
    command = [sys.executable, "-c", COMMAND, "sweep", *arguments, "--workers", "2"]
    with subprocess.Popen(command, cwd=folder) as sweep:
        while not list(folder.rglob("DONE")):
            assert sweep.poll() is None
            time.sleep(0.05)
        family = psutil.Process(sweep.pid).children(recursive=True)
        sweep.kill()
    _, left = psutil.wait_procs(family, timeout=60)
    assert not left, "nothing outlives the sweep"
    assert not list(folder.rglob("sweep.json"))


@pytest.mark.slow
def test_sweep_is_the_same_on_any_number_of_workers_after_a_kill_and_as_single_runs(
    tmp_path: Path,
) -> None:
    grid, sweeps = "student.hidden_size=[0,8]", []
    for workers in (1, 2):
        home = tmp_path / str(workers)
        home.mkdir()
        file = write_scenario(home / "small.toml", small(home / "runs"))
        if workers == 2:
            kill_after_one_run(home, str(file), "--grid", grid)
        sweeps.append(run_sweep(plan_sweep(file, grid=[grid], workers=workers)))
    one, two = (read_json(sweep.folder / "sweep.json") for sweep in sweeps)
    for point in (*one["trials"], *two["trials"]):
        for student in point["seeds"]["0"].values():
            assert student.pop("bytes") > 0  # a run that was killed may ask for an answer again
    assert one == two
    for hidden in (0, 8):
        single = load_scenario(tmp_path / "1" / "small.toml", [f"student.hidden_size={hidden}"])
        assert is_complete(Trial({}, single)), "`fedkd run` would find it"
        other = load_scenario(tmp_path / "2" / "small.toml", [f"student.hidden_size={hidden}"])
        assert same_result(RunDirectory(single.folder(0)), RunDirectory(other.folder(0)))


@pytest.mark.slow
def test_faulty_setting_is_told_and_the_others_are_compared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_scenario(tmp_path / "small.toml", small(tmp_path / "runs"))
    plan = plan_sweep(file, grid=["student.hidden_size=[0,8]"])
    broken = plan.trials[1].scenario.folder()

    from fedkd.sweep import evaluation

    run = evaluation.run_scenario

    def run_or_fail(scenario: Scenario) -> object:
        if scenario.folder() == broken:
            raise ValueError("no room")
        return run(scenario)

    monkeypatch.setattr(evaluation, "run_scenario", run_or_fail)
    results = run_sweep(plan)
    fine, faulty = (measured.result.error for measured in results.trials)
    assert fine == ""
    assert faulty.startswith("ValueError: no room, test_run.py:")
    assert results.ranking == [0]
    assert "no room" in (results.folder / "report.html").read_text(encoding="utf-8")
