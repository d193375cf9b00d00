"""Tests that an interrupted run resumes to a bit-identical result."""

import errno
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from fedkd.federation.run_directory import RunDirectory
from tests.algorithms.anchored.skewed_federation import step_dir
from tests.end_to_end.small import PowerCutError, brief, power_cut, run, same_result
from tests.federation.step_requests import STEP


def count_step_messages(folder: RunDirectory) -> int:
    """Count the requests and replies of steps logged so far."""
    return sum(record.get("kind") == STEP for record in folder.records("wire"))


# Eight messages each: description, words and word counts. Then, in each round: the student (the
# first with the generator), its validation and predictions.
SLOW = [pytest.param(message, marks=pytest.mark.slow) for message in (12, 21, 25, 28, 44, 61)]


def test_run_sends_only_its_steps_and_their_inputs(brief_run):
    requests = [r["request"] for r in brief_run.records("wire") if r.get("direction") == "down"]
    kinds = Counter(request.partition("/")[0] for request in requests)
    assert kinds["describe"] == 4
    assert kinds["send"] == kinds["validation"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("message", [0, 36, *SLOW])
def test_run_resumes_after_server_crash_between_messages(message, brief_run, tmp_path):
    scenario = brief(tmp_path)
    with pytest.raises(PowerCutError):
        run(scenario, tap=power_cut(message))
    assert not RunDirectory(scenario.folder(0)).done
    assert same_result(brief_run, run(scenario))


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["write_result", "link_main_student"])
def test_resumed_run_does_not_request_stored_predictions_again(
    stage, brief_run, tmp_path, monkeypatch
):
    scenario = brief(tmp_path)
    folder = RunDirectory(scenario.folder(0))

    def crash(*arguments: object) -> None:
        raise PowerCutError

    with monkeypatch.context() as patch:
        patch.setattr(f"server.run.{stage}", crash)
        with pytest.raises(PowerCutError):
            run(scenario)
    before = count_step_messages(folder)
    assert same_result(brief_run, run(scenario))
    assert count_step_messages(folder) == before > 0


@pytest.fixture(scope="module")
def chunked_run(tmp_path_factory) -> RunDirectory:
    return run(brief(tmp_path_factory.mktemp("chunked"), chunk_size=64))


@pytest.mark.slow
def test_run_resumes_after_server_crash_between_transfer_chunks(chunked_run, tmp_path):
    scenario = brief(tmp_path, chunk_size=64)
    with pytest.raises(PowerCutError):
        run(scenario, tap=power_cut(50))
    assert same_result(chunked_run, run(scenario))


@pytest.mark.slow
def test_run_resumes_after_sigkill(chunked_run, tmp_path):
    code = (
        "import sys; from pathlib import Path; from tests.end_to_end.small import brief, run\n"
        "run(brief(Path(sys.argv[1]), chunk_size=64))"
    )
    scenario = brief(tmp_path, chunk_size=64)
    folder = RunDirectory(scenario.folder(0))
    process = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)], cwd=Path(__file__).parents[2]
    )
    deadline = time.monotonic() + 120
    while count_step_messages(folder) <= 14:  # The first eight are for the validation.
        assert process.poll() is None, "the run exited before SIGKILL"
        assert time.monotonic() < deadline, "timed out waiting for predictions"
        time.sleep(0.002)
    process.kill()
    assert process.wait() == -signal.SIGKILL, "the run exited before SIGKILL"
    assert not (step_dir(folder, 1) / "clients.json").is_file(), "killed after the prediction stage"
    assert same_result(chunked_run, run(scenario))


@pytest.mark.slow
def test_full_disk_raises_and_run_resumes(brief_run, tmp_path, monkeypatch):
    scenario = brief(tmp_path)

    def full(*arguments: object, **options: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("server.release_store.append_jsonl", full)
        with pytest.raises(OSError, match="No space left"):
            run(scenario)
    assert same_result(brief_run, run(scenario))
