"""The same scenario and seed give the same bits."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from fedkd._utils.files import read_json
from fedkd.experiment.runner import run_scenario
from fedkd.run_directory import RunDirectory
from tests.system.small import run, same_result, small

pytestmark = pytest.mark.slow  # each compares several runs


def list_files(folder: Path) -> dict[str, bytes]:
    return {
        file.relative_to(folder).as_posix(): file.read_bytes()
        for file in sorted(folder.rglob("*"))
        if file.is_file()
    }


def test_twice_gives_the_same_intake_and_student(honest, tmp_path):
    again = run(small(tmp_path))
    assert list_files(honest.intake) == list_files(again.transfer_predictions)
    assert list_files(honest.students) == list_files(again.students)
    assert same_result(honest, again)
    assert read_json(honest.result)["bytes"] == read_json(again.result)["bytes"]


def test_client_order_changes_nothing(tmp_path):
    names = ["food", "music", "sport", "travel"]
    hashes = []
    for order in (names, [names[2], names[0], names[3], names[1]]):
        override = {"clients": [names[1]], "hidden_size": 8}
        scenario = small(
            tmp_path / "-".join(order),
            clients={"count": 4, "partition": {"by": "domain"}, "names": order},
            teacher={"model": "bow", "epochs": 4, "override": [override]},
        )
        hashes.append(read_json(run(scenario).result)["hashes"])
    assert hashes[0] == hashes[1]


def test_another_seed_gives_another_student(honest, tmp_path):
    other = read_json(run(small(tmp_path, seeds=[1])).result)["hashes"]
    first = read_json(honest.result)["hashes"]
    assert other["teacher_predictions"] != first["teacher_predictions"]
    assert not set(other["student"].values()) & set(first["student"].values())


def copy_of(folder: RunDirectory, out: Path) -> RunDirectory:
    """Return the run as it was before its result was written, where ``small(out)`` looks for it."""
    copy = RunDirectory(small(out).folder(0))
    shutil.copytree(folder.root, copy.root, symlinks=True)
    for name in ("DONE", "result.json"):
        (copy.root / name).unlink()
    return copy


@pytest.mark.parametrize(
    "lost", ["students/cross-entropy", "teacher_predictions", "test_predictions"]
)
def test_resumed_run_equals_the_uninterrupted_one(honest, tmp_path, lost):
    shutil.rmtree(copy_of(honest, tmp_path).root / lost)
    assert same_result(honest, run(small(tmp_path)))


def test_references_that_were_lost_are_trained_again_and_nothing_else_is(tmp_path):
    scenario = small(tmp_path)
    folder = run_scenario(scenario).seeds[0]
    before = read_json(folder.result)
    notes: list[str] = []
    run_scenario(scenario, log=notes.append)
    assert notes == ["seed 0: complete already"]
    shutil.rmtree(folder.baselines)
    (folder.root / "DONE").unlink()
    run_scenario(scenario)
    after = read_json(folder.result)
    for key in ("hashes", "methods", "baselines"):
        assert after[key] == before[key]
