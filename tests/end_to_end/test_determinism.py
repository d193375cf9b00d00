"""Tests that a scenario and seed give bit-identical results."""

import shutil
from pathlib import Path

import pytest

from fedkd._utils.files import read_json
from fedkd.app.run.runner import run_scenario
from fedkd.federation.run_directory import RunDirectory
from tests.end_to_end.small import BRIEF_TEACHER, Recorder, brief, run, same_result, small

# Each test compares several runs.
pytestmark = pytest.mark.slow


def list_files(folder: Path) -> dict[str, bytes]:
    return {
        file.relative_to(folder).as_posix(): file.read_bytes()
        for file in sorted(folder.rglob("*"))
        if file.is_file()
    }


def test_repeated_run_gives_identical_predictions_and_students(completed_run, tmp_path):
    again = run(small(tmp_path))
    assert list_files(completed_run.transfer_predictions) == list_files(again.transfer_predictions)
    assert list_files(completed_run.students) == list_files(again.students)
    assert same_result(completed_run, again)
    assert read_json(completed_run.result)["bytes"] == read_json(again.result)["bytes"]


def test_results_are_independent_of_client_order(tmp_path):
    names = ["food", "music", "sport", "travel"]
    hashes = []
    for order in (names, [names[2], names[0], names[3], names[1]]):
        override = {"clients": [names[1]], "hidden_size": 8}
        scenario = brief(
            tmp_path / "-".join(order),
            clients={"count": 4, "partition": {"by": "domain"}, "names": order},
            teacher=BRIEF_TEACHER | {"override": [override]},
        )
        hashes.append(read_json(run(scenario).result)["hashes"])
    assert hashes[0] == hashes[1]


def test_different_seeds_give_different_students(brief_run, tmp_path):
    other = read_json(run(brief(tmp_path, seeds=[1])).result)["hashes"]
    first = read_json(brief_run.result)["hashes"]
    assert other["teacher_predictions"] != first["teacher_predictions"]
    assert not set(other["student"].values()) & set(first["student"].values())


def copy_incomplete(folder: RunDirectory, out: Path) -> RunDirectory:
    """Copy a run to the directory of ``brief(out)`` and mark the copy as incomplete."""
    copy = RunDirectory(brief(out).folder(0))
    shutil.copytree(folder.root, copy.root, symlinks=True)
    for name in ("DONE", "result.json"):
        (copy.root / name).unlink()
    return copy


@pytest.mark.parametrize("deleted", ["students", "teacher_predictions", "rounds/1/students"])
def test_resume_recreates_deleted_artifacts_identically(brief_run, tmp_path, deleted):
    shutil.rmtree(copy_incomplete(brief_run, tmp_path).root / deleted)
    assert same_result(brief_run, run(brief(tmp_path)))


def test_rerun_skips_completed_seed_and_retrains_deleted_baselines(tmp_path):
    scenario = brief(tmp_path)
    folder = run_scenario(scenario).seeds[0]
    before = read_json(folder.result)
    recorder, modified = Recorder(), folder.result.stat().st_mtime_ns
    run_scenario(scenario, on_message=recorder)
    assert not recorder.messages and folder.result.stat().st_mtime_ns == modified
    shutil.rmtree(folder.baselines)
    (folder.root / "DONE").unlink()
    run_scenario(scenario)
    after = read_json(folder.result)
    for key in ("hashes", "methods", "baselines"):
        assert after[key] == before[key]
