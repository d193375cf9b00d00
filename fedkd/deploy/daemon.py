"""Start, find and stop the background process of a deployment directory."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from fedkd._utils.files import read_json, write_json
from fedkd._utils.processes import is_alive, terminate_tree
from fedkd.errors import DeployError

_MARKER_ENV = "FEDKD_CHECKED"  # Skips the script's check and ties the process to its directory.
_POLL_SECONDS = 0.2


@dataclass(frozen=True)
class Daemon:
    """A background process with a log file and a PID file in a deployment directory."""

    folder: Path
    name: str

    @property
    def log_file(self) -> Path:
        """File that receives the standard output and standard error of the process."""
        return self.folder / "logs" / f"{self.name}.log"

    @property
    def pid_file(self) -> Path:
        """File with the process ID and the start time, which guards against PID reuse."""
        return self.folder / "state" / f"{self.name}.pid"

    def process(self) -> psutil.Process | None:
        """Return the running process, or None."""
        try:
            record = read_json(self.pid_file)
            process = psutil.Process(record["pid"])
            is_same = process.create_time() == record["created"]
            return process if is_same and is_alive(process) else None
        except FileNotFoundError:  # The state directory may have been deleted.
            return self._find_by_environment()
        except (OSError, ValueError, KeyError, psutil.Error):
            return None

    def start(self, script: Path, ready: Callable[[], bool], timeout: float) -> None:
        """Launch ``script`` as a background process and wait until ``ready()`` is true.

        Raises:
            DeployError: If the process exits or times out. Its whole process tree is stopped.
        """
        self.log_file.parent.mkdir(exist_ok=True)
        self.pid_file.parent.mkdir(exist_ok=True)
        self.log_file.unlink(missing_ok=True)
        with self.log_file.open("ab") as log:
            child = subprocess.Popen(
                ["bash", str(script.resolve())],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=script_environment() | {_MARKER_ENV: str(self.folder.resolve())},
                start_new_session=True,
            )
        created = psutil.Process(child.pid).create_time()
        write_json(self.pid_file, {"pid": child.pid, "created": created})
        deadline = time.monotonic() + timeout
        try:
            while not ready():
                if child.poll() is not None:
                    raise self._start_error(f"exited with code {child.returncode}", "daemon_exited")
                if time.monotonic() > deadline:
                    raise self._start_error(f"was not ready in {timeout:.0f} s", "daemon_timeout")
                time.sleep(_POLL_SECONDS)
        except BaseException:
            self.stop()
            child.wait()
            raise

    def stop(self) -> bool:
        """Stop the process and its descendants, and return whether it was running."""
        process = self.process()
        if process is not None:
            terminate_tree(process)
        for orphan in self._find_orphans():
            terminate_tree(orphan)
        self.pid_file.unlink(missing_ok=True)
        return process is not None

    def _find_by_environment(self) -> psutil.Process | None:
        start_times: dict[psutil.Process, float] = {}
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                is_marked = process.environ().get(_MARKER_ENV) == str(self.folder.resolve())
                if is_marked and os.getsid(process.pid) == process.pid and is_alive(process):
                    start_times[process] = process.create_time()
        return min(start_times, key=start_times.__getitem__, default=None)

    def _find_orphans(self) -> list[psutil.Process]:
        """Return leftover processes of the daemon's group that use this deployment directory."""
        try:
            group = int(read_json(self.pid_file)["pid"])
        except (OSError, ValueError, KeyError):
            return []
        orphans = []
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                paths = [process.cwd(), *process.cmdline()]
                uses_folder = any(str(self.folder.resolve()) in path for path in paths)
                if uses_folder and os.getpgid(process.pid) == group:
                    orphans.append(process)
        return orphans

    def tail(self, lines: int = 12) -> list[str]:
        """Return the last lines of the log."""
        return self._read_log().splitlines()[-lines:]

    def log_contains(self, text: str) -> bool:
        """Return whether the log contains ``text``."""
        return text in self._read_log()

    def _read_log(self) -> str:
        return self.log_file.read_text("utf-8", errors="replace") if self.log_file.is_file() else ""

    def _start_error(self, problem: str, code: str) -> DeployError:
        lines = [f"The {self.name} process {problem}.", *self.tail(), f"See {self.log_file}."]
        return DeployError("\n  ".join(lines), code=code)


def script_environment() -> dict[str, str]:
    """Return the environment with this interpreter's directory prepended to ``PATH``."""
    bin_dir = str(Path(sys.executable).parent)
    return os.environ | {"PATH": os.pathsep.join([bin_dir, os.environ.get("PATH", os.defpath)])}
