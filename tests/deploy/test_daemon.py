"""Starting, finding and stopping a background process and its descendants."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from fedkd._utils.processes import is_alive
from fedkd.deploy.daemon import Daemon
from fedkd.errors import DeployError
from tests.errors import raises

PROCESS_TREE_SCRIPT = """\
setsid sleep 300 &
echo $! > detached
sleep 300 &
echo $! > child
echo ready
wait
"""


@pytest.fixture
def script(tmp_path: Path) -> Callable[[str], Path]:
    def write(text: str) -> Path:
        file = tmp_path / "run.sh"
        file.write_text(f'cd "{tmp_path}"\n{text}')
        return file

    return write


def test_stop_terminates_descendants_outside_the_process_group(
    tmp_path: Path, script: Callable[[str], Path]
) -> None:
    daemon = Daemon(tmp_path, "tree")
    daemon.start(script(PROCESS_TREE_SCRIPT), lambda: daemon.log_contains("ready"), 30)
    process = daemon.process()
    assert process is not None
    pids = [process.pid, *(int((tmp_path / name).read_text()) for name in ("detached", "child"))]
    assert all(psutil.pid_exists(pid) for pid in pids)
    assert daemon.stop()
    assert daemon.process() is None
    for pid in pids:
        assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    assert not daemon.stop()


def test_daemon_is_found_after_state_directory_is_deleted(
    tmp_path: Path, script: Callable[[str], Path]
) -> None:
    daemon = Daemon(tmp_path, "tree")
    daemon.start(script(PROCESS_TREE_SCRIPT), lambda: daemon.log_contains("ready"), 30)
    process = daemon.process()
    shutil.rmtree(daemon.pid_file.parent)
    assert process is not None and daemon.process() == process
    assert Daemon(tmp_path / "other", "tree").process() is None
    assert daemon.stop() and not is_alive(process)
    assert daemon.process() is None


def test_daemon_exit_error_has_log_tail(tmp_path: Path, script: Callable[[str], Path]) -> None:
    daemon = Daemon(tmp_path, "short")
    with raises(DeployError, code="daemon_exited", mentions="final log line"):
        daemon.start(script("echo final log line; exit 7\n"), lambda: False, 30)
    assert daemon.process() is None and not daemon.pid_file.exists()


def test_stop_terminates_orphans_of_a_dead_daemon(
    tmp_path: Path, script: Callable[[str], Path]
) -> None:
    daemon = Daemon(tmp_path, "gone")
    text = f"tail -f '{tmp_path}/run.sh' > /dev/null & echo $! > child; echo ready; sleep 1\n"
    daemon.start(script(text), lambda: daemon.log_contains("ready"), 30)
    process = daemon.process()
    assert process is not None
    process.kill()
    process.wait(30)
    child = psutil.Process(int((tmp_path / "child").read_text()))
    assert child.is_running()
    assert not daemon.stop()
    assert not is_alive(child)


def test_start_timeout_terminates_the_process(
    tmp_path: Path, script: Callable[[str], Path]
) -> None:
    daemon = Daemon(tmp_path, "slow")
    with raises(DeployError, code="daemon_timeout"):
        daemon.start(script("echo $$ > pid; sleep 300\n"), lambda: False, 2)
    assert not psutil.pid_exists(int((tmp_path / "pid").read_text()))


def test_stale_pid_file_is_ignored(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path, "old")
    daemon.pid_file.parent.mkdir()
    for text in ("", "{}", '{"pid": 1, "created": 1.0}', '{"pid": 999999999, "created": 1.0}'):
        daemon.pid_file.write_text(text)
        assert daemon.process() is None
    assert not daemon.stop()
