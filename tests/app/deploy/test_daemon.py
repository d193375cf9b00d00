"""Starting, finding and stopping a background service, and rotating its log."""

import fcntl
import os
import subprocess
import sys
import time
from unittest.mock import Mock

import psutil
import pytest

from fedkd._utils.files import read_json, write_json
from fedkd._utils.locks import file_lock
from fedkd._utils.processes import is_alive
from fedkd.app.deploy import daemon
from fedkd.app.deploy.status import read_status
from fedkd.errors import DeployError
from tests.app.deploy import hospitals
from tests.errors import raises

SERVICE = """
import json, os, subprocess, sys
os.chdir(sys.argv[1])
child = subprocess.Popen(["sleep", "300"], start_new_session=True)
print(child.pid, flush=True)
with open("status.json", "w") as file:
    json.dump({"pid": os.getpid(), "command": sys.orig_argv, "ready": READY}, file)
child.wait()
"""


@pytest.fixture
def use_service(monkeypatch):
    return lambda code: monkeypatch.setattr(daemon, "SERVE_COMMAND", (sys.executable, "-Sc", code))


@pytest.mark.slow
def test_down_stops_descendants_and_a_restart_keeps_the_log(tmp_path, use_service):
    use_service(SERVICE.replace("READY", "True"))
    for index in range(2):
        assert daemon.up(tmp_path) and not daemon.up(tmp_path)
        child = psutil.Process(int((tmp_path / daemon.LOG_FILE).read_text().split()[index]))
        assert daemon.down(tmp_path) and not daemon.down(tmp_path)
        assert not is_alive(child)


@pytest.mark.slow
def test_failed_start_shows_the_log_and_leaves_no_process(tmp_path, use_service):
    use_service("raise SystemExit('final log line')")
    with raises(DeployError, code="start_failed", mentions="final log line"):
        daemon.up(tmp_path)
    use_service(SERVICE.replace("READY", "False"))
    with raises(DeployError, code="start_failed"):
        daemon.up(tmp_path, timeout=1)
    assert daemon.find_process(tmp_path) is None


@pytest.mark.parametrize("pid", [1, 999999999, None])
def test_stale_status_file_is_ignored(tmp_path, monkeypatch, pid):
    monkeypatch.chdir(tmp_path)
    write_json(tmp_path / daemon.STATUS_FILE, {"pid": pid or os.getpid(), "command": ["fedkd"]})
    assert daemon.find_process(tmp_path) is None


@pytest.mark.slow
def test_service_in_another_pid_namespace_is_seen_and_its_namesake_is_spared(tmp_path, use_service):
    folder = hospitals.deploy(tmp_path, "") / "server"
    use_service("raise SystemExit('A second service was started.')")
    # Here, the ID that the service has in its container belongs to another process.
    with psutil.Popen(["cat"], stdin=subprocess.PIPE, cwd=folder) as namesake:
        record = {"pid": namesake.pid, "command": ["fedkd"], "ready": True, "updated": time.time()}
        write_json(folder / daemon.STATUS_FILE, record)
        with file_lock(folder / daemon.LOCK_FILE):
            assert not daemon.up(folder)
            with raises(DeployError, code="still_running"):
                daemon.down(folder)
            status = read_status(folder)
            assert (status.running, status.ready, status.pid) == (True, True, None)
        (folder / daemon.LOCK_FILE).touch()  # A killed service leaves the file behind.
        status = read_status(folder)
        assert not (status.running or status.ready or daemon.down(folder))
        assert is_alive(namesake)


def test_starting_service_outlasts_a_status_check_and_is_not_ready_yet(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", os.environ.copy())
    monkeypatch.setattr(daemon.signal, "signal", Mock())
    monkeypatch.setattr(daemon, "configure_logging", Mock())
    write_json(tmp_path / daemon.STATUS_FILE, {"pid": 1, "ready": True})
    with (tmp_path / daemon.LOCK_FILE).open("w") as check:
        fcntl.flock(check, fcntl.LOCK_SH)
        monkeypatch.setattr(daemon.time, "sleep", lambda _: check.close())
        with daemon.service_process(tmp_path):
            assert daemon.find_process(tmp_path) == psutil.Process()
            assert not read_json(tmp_path / daemon.STATUS_FILE).get("ready")
            monkeypatch.setattr(daemon, "LOCK_WAIT_SECONDS", 0)
            with raises(DeployError, key="DIR"), daemon.service_process(tmp_path):
                pass


def test_rotation_keeps_the_latest_logs_while_the_file_is_open(tmp_path, monkeypatch):
    monkeypatch.setattr(daemon, "MAX_LOG_BYTES", 1)
    with (tmp_path / "log").open("ab", buffering=0) as log:
        for letter in b"abcdefghijklmno":
            log.write(bytes([letter]))
            daemon.rotate_log(tmp_path / "log")
    contents = [file.read_text() for file in sorted(tmp_path.iterdir())]
    assert contents == ["o", "mn", "kl", "ij", "gh", "ef"]


@pytest.mark.slow
def test_start_outlasts_only_a_brief_outage(tmp_path, use_service, monkeypatch):
    outage = """
with open("status.json", "w") as file:
    json.dump({"error": "HTTP 502", "error_code": "unreachable"}, file)
subprocess.run(["sleep", "1"])
child ="""
    use_service(SERVICE.replace("READY", "True").replace("\nchild =", outage))
    assert daemon.up(tmp_path) and daemon.down(tmp_path)
    monkeypatch.setattr(daemon, "BRIEF_OUTAGE_SECONDS", 0)
    with raises(DeployError, code="unreachable"):
        daemon.up(tmp_path)
