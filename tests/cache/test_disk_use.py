"""Runs delete the models of past rounds, also from the cache, and still resume exactly."""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import list_files, read_arrays, read_json
from fedkd.algorithms import ALGORITHMS, RoundStudent
from fedkd.calibration.selection import LossChange, Selector
from fedkd.errors import ReleaseError
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.serialization import WEIGHTS_FILE
from tests.cache.tiny import VALIDATED_SIZE, tiny, write_data
from tests.end_to_end.small import PowerCutError, run, write_server_csv
from tests.errors import raises

pytestmark = pytest.mark.slow

NUM_WEIGHTS = 20_000  # in the plugin's sums
MODEL = {"model": "bow", "max_steps": 2, "num_features": 256, "hidden_size": 4}
PLUGINS = {"plugins": [str(Path(__file__).with_name("model_exchange.py"))]}
WITH_MODELS = {"teacher": MODEL, "student": MODEL}
WITHOUT_STUDENT = PLUGINS | {"student": None, "method": None, "data.transfer": None}
MASKED = {"privacy.secure_aggregation": True}
CODISTILLATION = WITH_MODELS | {"algorithm.name": "fedmd", "method": None}
CASES = {
    "anchored": WITH_MODELS | {"algorithm.name": "anchored", "algorithm.bounded": True},
    "fedmd": CODISTILLATION,
    "sampled fedmd": CODISTILLATION | {"algorithm.clients_per_round": 2},
    "student": PLUGINS | {"student": MODEL, "algorithm.name": "send-student"},
    "sums": WITHOUT_STUDENT | {"algorithm.name": "average-weights"},
    "masked sums": WITHOUT_STUDENT | MASKED | {"algorithm.name": "average-weights"},
}
CASES["sampled student"] = CASES["student"] | {"algorithm.clients_per_round": 2}
CASES["median"] = CASES["sums"] | {"algorithm.uses_median": True}


def scenario(folder: Path, case: str, rounds: int, changes=()):
    folder.mkdir(exist_ok=True)
    write_data(folder / "data.csv", size=2 * VALIDATED_SIZE)
    settings = {"algorithm.rounds": rounds, "run.baselines": False, **dict(changes)}
    return tiny(folder, CASES[case], settings)


def intercept_deletions(patch: pytest.MonkeyPatch, before: Callable[[Path], None]) -> None:
    """Call ``before`` whenever a file other than a lock is about to be deleted or emptied."""

    def wrap(delete):
        def call(path, *arguments, **options):
            if Path(path).is_file() and Path(path).suffix not in (".lock", ".partial"):
                before(Path(path))
            return delete(path, *arguments, **options)

        return call

    def remove_file_by_file(folder, remove_tree=shutil.rmtree, **options):
        for file in list_files(Path(folder).glob("*")).values():
            file.unlink()
        remove_tree(folder, **options)

    patch.setattr(os, "unlink", wrap(os.unlink))
    patch.setattr(os, "truncate", wrap(os.truncate))
    patch.setattr(shutil, "rmtree", remove_file_by_file)


def peak(folder: Path, case: str, rounds: int, measure: Callable[[Path], int]) -> int:
    """Return the largest ``measure`` of the runs and their cache, which precedes some deletion."""
    sizes = []
    with pytest.MonkeyPatch.context() as patch:
        intercept_deletions(patch, lambda _: sizes.append(measure(folder / "runs")))
        run(scenario(folder, case, rounds))
    return max([*sizes, measure(folder / "runs")])


def count_models(folder: Path) -> int:
    archives = (
        file for file in folder.rglob("*.zip") if WEIGHTS_FILE.encode() in file.read_bytes()
    )
    return len([*folder.rglob(WEIGHTS_FILE), *archives])


def count_bytes(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def result(folder: RunDirectory):
    values = read_json(folder.result)
    arrays = read_arrays(folder.arrays) if folder.arrays.is_file() else {}
    scores = read_json(folder.client_scores) if folder.client_scores.is_file() else None
    arrays = {name: array.tolist() for name, array in arrays.items()}
    rounds = [record["students"] for record in values.get("rounds", ())]  # Retries add traffic.
    return arrays, scores, values.get("hashes"), values.get("methods"), rounds


@pytest.mark.parametrize("case", ["anchored", "fedmd", "student"])
def test_peak_number_of_stored_models_does_not_grow_with_the_rounds(case, tmp_path):
    short, long = (peak(tmp_path / str(n), case, n, count_models) for n in (4, 7))
    assert 0 < long <= short


@pytest.mark.parametrize("case", ["sums", "masked sums"])
def test_each_round_of_large_sums_leaves_only_the_total_for_resuming(case, tmp_path):
    short, long = (peak(tmp_path / str(n), case, n, count_bytes) for n in (4, 7))
    total = NUM_WEIGHTS * np.dtype(np.float64).itemsize
    assert (long - short) / 3 < 1.5 * total


@pytest.mark.parametrize("case", CASES)
def test_run_that_crashes_at_every_deletion_resumes_to_the_same_result(case, tmp_path, monkeypatch):
    monkeypatch.setenv("FEDKD_CACHE", "off")
    expected = result(run(scenario(tmp_path / "whole", case, 4)))
    seen = set()

    def crash_once(file: Path) -> None:
        # All clients run the same code, so the first stands for the others.
        if file not in seen and not {"0001", "0002"} & set(file.parts):
            seen.add(file)
            raise PowerCutError

    interrupted = scenario(tmp_path / "interrupted", case, 4)
    folder = RunDirectory(interrupted.folder(0))
    with monkeypatch.context() as patch:
        intercept_deletions(patch, crash_once)
        while not folder.done:
            with suppress(PowerCutError):
                run(interrupted)
    assert len(seen) > 5
    assert result(folder) == expected
    # Once the algorithm has finished, all rounds are replayed from what is left of them.
    (folder.root / "DONE").unlink()
    assert result(run(interrupted)) == expected


def test_early_stopping_resumes_without_the_students_that_it_has_scored(tmp_path):
    server = {"server.source": str(write_server_csv(tmp_path / "server.csv"))}
    moods = {
        "data.source": "generated:moods",
        "data.max_samples": 300,
        "data.transfer.from": "train",
    }
    stopping = scenario(tmp_path, "fedmd", 4, server | moods | {"algorithm.patience": 3})
    folder = run(stopping)
    expected = result(folder)
    assert not list(folder.at_round(1).students.rglob(WEIGHTS_FILE))
    (folder.root / "DONE").unlink()
    assert result(run(stopping)) == expected


def test_student_is_kept_while_the_algorithm_could_select_it(tmp_path):
    folder = run(scenario(tmp_path, "student", 5, {"algorithm.best": 2}))
    kept = {file.parts[-4] for file in folder.root.glob(f"rounds/*/students/*/{WEIGHTS_FILE}")}
    assert "2" in kept


def test_copy_of_a_dropped_student_is_refused_and_the_original_is_not(tmp_path, monkeypatch):
    def send_earlier_student(_, federation):
        targets = np.ones((federation.facts.num_queries, federation.facts.num_classes))
        students = [hold(federation.students.fit(index, targets)) for index in range(4)]
        federation.send("student", 1, students[1])
        federation.students.distill(federation.sum("label", 1)["probs"])

    def hold(student):
        return student if keeps_original else RoundStudent(student.folder, student.logits)

    copying, keeping = (scenario(tmp_path / name, "student", 1) for name in "ab")
    monkeypatch.setattr(ALGORITHMS.find("send-student"), "run", send_earlier_student)
    keeps_original = False
    with raises(ReleaseError, code="pruned"):
        run(copying)
    keeps_original = True
    assert run(keeping).done


def test_parts_of_a_past_sum_are_read_from_its_first_total_or_refused(tmp_path, monkeypatch):
    def read_late(_, federation):
        for index in (1, 2, 3):
            federation.send("shared", index, {"weights": np.zeros(NUM_WEIGHTS)})
        first = federation.sum("learn", 1)
        second = federation.sum("learn", 2)["weights"]
        federation.sum("learn", 3)
        parts = [part.arrays["weights"] for part in first.parts]
        np.testing.assert_array_equal(sum(parts), first["weights"])
        again = federation.sum("learn", 2)
        np.testing.assert_array_equal(again["weights"], second)
        with raises(ReleaseError, code="pruned", value="learn"):
            again.parts[0]
        return {}

    late = scenario(tmp_path, "sums", 3)
    monkeypatch.setattr(ALGORITHMS.find("average-weights"), "run", read_late)
    assert run(late).done


def test_early_kept_student_outlasts_later_rounds_for_resuming(tmp_path, monkeypatch):
    judge = Selector.judge
    validations = []

    def record(selector, standing, share):
        validations[:] = standing.validations
        return judge(selector, standing, share)

    def lowest_in_round_two(_, *compared):
        indices = ([past is sums for past in validations].index(True) for sums in compared)
        now, before = (abs(index - 2) for index in indices)
        return LossChange(before, before - now, 0.0)

    monkeypatch.setattr(Selector, "judge", record)
    monkeypatch.setattr(Selector, "compare", lowest_in_round_two)
    sampled = {"algorithm.bounded": None, "algorithm.clients_per_round": 2}
    anchored = scenario(tmp_path, "anchored", 5, sampled)
    folder = run(anchored)
    stored = {file.parts[-4] for file in folder.root.glob(f"rounds/*/students/*/{WEIGHTS_FILE}")}
    assert stored - {"4", "5"} == {"0", "2"}, "apart from the last two"
    expected = result(folder)
    (folder.root / "DONE").unlink()
    assert result(run(anchored)) == expected
