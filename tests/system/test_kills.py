"""A run that dies at any moment goes on with the same command, and ends in the same bits."""

from __future__ import annotations

import errno
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from fedkd.run_directory import RunDirectory
from tests.system.small import PowerCutError, power_cut, run, same_result, small


def answers_asked(folder: RunDirectory) -> int:
    """Return how many requests for answers this run has sent or got a reply to."""
    return sum(record.get("kind") == "query.predict" for record in folder.records("wire"))


# While the clients describe themselves, train, answer, and measure.
SLOW = [pytest.param(message, marks=pytest.mark.slow) for message in (5, 12, 17, 60)]


@pytest.mark.parametrize("message", [0, 25, 90, *SLOW])
def test_server_dies_between_two_messages(message, honest, tmp_path):
    scenario = small(tmp_path)
    with pytest.raises(PowerCutError):
        run(scenario, tap=power_cut(message))
    assert not RunDirectory(scenario.folder(0)).done
    assert same_result(honest, run(scenario))


@pytest.mark.parametrize("stage", ["write_result", "link_main_student"])
def test_server_dies_after_intake(stage, honest, tmp_path, monkeypatch):
    scenario = small(tmp_path)
    folder = RunDirectory(scenario.folder(0))

    def die(*arguments: object) -> None:
        raise PowerCutError

    with monkeypatch.context() as patch:
        patch.setattr(f"server.run.{stage}", die)
        with pytest.raises(PowerCutError):
            run(scenario)
    before = answers_asked(folder)
    assert same_result(honest, run(scenario))
    assert answers_asked(folder) == before > 0, "what was received is not asked for again"


@pytest.mark.slow
def test_killed_process_is_resumed(honest, tmp_path):
    code = (
        "import sys; from pathlib import Path; from tests.system.small import run, small\n"
        "run(small(Path(sys.argv[1])))"
    )
    scenario = small(tmp_path)
    folder = RunDirectory(scenario.folder(0))
    process = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)], cwd=Path(__file__).parents[2]
    )
    end = time.monotonic() + 120
    while answers_asked(folder) <= 6:
        assert process.poll() is None, "it ended before it was killed"
        assert time.monotonic() < end, "no client answered"
        time.sleep(0.002)
    process.kill()
    assert process.wait() == -signal.SIGKILL, "it was over when it was killed"
    assert not folder.done and not folder.checkpoint.is_file(), "killed amidst the answers"
    assert same_result(honest, run(scenario))


def test_full_disk_is_told_and_nothing_is_lost(honest, tmp_path, monkeypatch):
    scenario = small(tmp_path)

    def full(*arguments: object, **options: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("server.store.append_jsonl", full)
        with pytest.raises(OSError, match="No space left"):
            run(scenario)
    assert same_result(honest, run(scenario))


def test_delivered_transfer_set_gives_the_same_student(honest, tmp_path):
    data = {
        "source": "generated:moods",
        "domain_column": "domain",
        "transfer": {"from": "train", "max_samples": 150, "delivery": "server"},
        "max_samples": 800,
    }
    folder = run(small(tmp_path, data=data))
    assert same_result(honest, folder)
    assert (folder.client(2) / "public" / "transfer.jsonl").is_file()
    sent = [r for r in folder.records("wire") if r.get("kind") == "query.send_public_data"]
    assert sent
