"""A process that outlives the command which started it, and how to end all of it."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import psutil

from fedkd._utils.files import read_json, write_json
from fedkd._utils.processes import is_alive, terminate_tree
from fedkd.errors import DeployError

_MARK = "FEDKD_CHECKED"  # tells the script that its folder is checked, and others whose it is
_POLL = 0.2
_TAIL = 12


@dataclass(frozen=True)
class Daemon:
    """A background process of a folder: its script, its log and the file that remembers it."""

    folder: Path
    name: str

    @property
    def log_file(self) -> Path:
        """What the process printed."""
        return self.folder / "logs" / f"{self.name}.log"

    @property
    def pid_file(self) -> Path:
        """Which process it is; with its start time, since numbers are used again."""
        return self.folder / "state" / f"{self.name}.pid"

    def process(self) -> psutil.Process | None:
        """Return the running process, or None."""
        try:
            record = read_json(self.pid_file)
            process = psutil.Process(record["pid"])
            is_same = process.create_time() == record["created"]
            return process if is_same and is_alive(process) else None
        except FileNotFoundError:  # also where somebody has removed the folder's state
            return self._unrecorded()
        except (OSError, ValueError, KeyError, psutil.Error):
            return None

    def start(self, script: Path, ready: Callable[[], bool], timeout: float) -> None:
        """Start ``script``, of a folder that is checked already, and wait until ``ready``.

        Raises :class:`DeployError` with the last lines of the log where the process ends first or
        is not ready after ``timeout``; nothing of it is left then.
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
                env=script_environment() | {_MARK: str(self.folder.resolve())},
                start_new_session=True,
            )
        created = psutil.Process(child.pid).create_time()
        write_json(self.pid_file, {"pid": child.pid, "created": created})
        end = time.monotonic() + timeout
        try:
            while not ready():
                if child.poll() is not None:
                    raise DeployError(
                        f"{self.name} ended with code {child.returncode}.{self._why()}"
                    )
                if time.monotonic() > end:
                    raise DeployError(f"{self.name} was not ready in {timeout:.0f} s.{self._why()}")
                time.sleep(_POLL)
        except BaseException:
            self.stop()
            child.wait()
            raise

    def stop(self) -> bool:
        """End the process and everything that it started; return whether it was running."""
        process = self.process()
        if process is not None:
            terminate_tree(process)
        for orphan in self._left_behind():
            terminate_tree(orphan)
        self.pid_file.unlink(missing_ok=True)
        return process is not None

    def _unrecorded(self) -> psutil.Process | None:
        """Return the process that was started for this folder, by what it was started with."""
        ours: dict[psutil.Process, float] = {}
        for process in psutil.process_iter():
            try:
                is_marked = process.environ().get(_MARK) == str(self.folder.resolve())
                if is_marked and os.getsid(process.pid) == process.pid and is_alive(process):
                    ours[process] = process.create_time()
            except (psutil.Error, OSError):
                continue
        return min(ours, key=ours.__getitem__, default=None)

    def _left_behind(self) -> list[psutil.Process]:
        """Return what a process that ended by itself has left: of its group and of this folder."""
        try:
            group = int(read_json(self.pid_file)["pid"])
        except (OSError, ValueError, KeyError):
            return []
        orphans = []
        for process in psutil.process_iter():
            try:
                places = [process.cwd(), *process.cmdline()]
                ours = any(str(self.folder.resolve()) in place for place in places)
                if ours and os.getpgid(process.pid) == group:
                    orphans.append(process)
            except (psutil.Error, OSError):
                continue
        return orphans

    def tail(self, lines: int = _TAIL) -> list[str]:
        """Return the last lines of the log."""
        if not self.log_file.is_file():
            return []
        return self.log_file.read_text(encoding="utf-8", errors="replace").splitlines()[-lines:]

    def log_contains(self, text: str) -> bool:
        """Whether the log holds these words."""
        return self.log_file.is_file() and text in self.log_file.read_text(
            "utf-8", errors="replace"
        )

    def _why(self) -> str:
        return "".join(f"\n  {line}" for line in [*self.tail(), f"The whole log: {self.log_file}"])


def script_environment() -> dict[str, str]:
    """Return this environment with the programs of this Python first on the path."""
    programs = str(Path(sys.executable).parent)
    return os.environ | {"PATH": os.pathsep.join([programs, os.environ.get("PATH", os.defpath)])}
