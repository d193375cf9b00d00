"""The wall time, CPU time and memory of a command with all of its processes."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from threading import Event, Thread

import psutil

from benchmarks.evidence import Record

ROOT = Path(__file__).resolve().parents[2]
COSTS = ("wall_seconds", "cpu_seconds", "peak_gb", "other_load")
POLL_SECONDS = 0.1
POLLS_PER_MEMORY = 5  # Reading a process's shared pages takes milliseconds of the cores.
# A benchmark of the defaults must not inherit what the caller's shell has tuned.
_TUNING = re.compile(
    r"FEDKD_.*|.*_NUM_THREADS|GLIBC_TUNABLES|MALLOC_.*|RAY_ADDRESS|PYTHONDONTWRITEBYTECODE"
)


class ProcessError(RuntimeError):
    """A measured command has failed. The message ends with its last output."""


def python(code: str, *arguments: object) -> list[str]:
    """Return the command that runs some Python code."""
    return [sys.executable, "-c", code, *map(str, arguments)]


def shell(script: str) -> list[str]:
    """Return the command that runs a shell script, in which ``fedkd`` uses this interpreter."""
    return ["sh", "-ec", f'fedkd() {{ "$0" -m fedkd "$@"; }}\n{script}', sys.executable]


def compile_sources(checkout: Path) -> None:
    """Write a checkout's bytecode, as an installation does, so that no measurement includes it."""
    command = [sys.executable, "-m", "compileall", "-q", "fedkd", "clients", "server"]
    subprocess.run(command, cwd=checkout, check=True)


def measure_process(
    command: Sequence[str], folder: Path, checkout: Path = ROOT, **variables: str
) -> tuple[Record, str]:
    """Run a command with default settings, and return its ``COSTS`` and its standard output.

    ``other_load`` is the fraction of the machine's cores that other programs used meanwhile.

    Args:
        command: The program and its arguments.
        folder: The working directory, which also holds the cache of its runs.
        checkout: The source of fedkd.
        variables: Further environment variables.

    Raises:
        ProcessError: If the command fails.
    """
    env = {name: value for name, value in os.environ.items() if not _TUNING.fullmatch(name)}
    env |= {"PYTHONPATH": str(checkout), "HF_HUB_OFFLINE": "1", "FLWR_TELEMETRY_ENABLED": "0"}
    with TemporaryFile("w+") as output, TemporaryFile("w+") as errors:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": errors}
        before = _clocks()
        with subprocess.Popen(command, cwd=folder, env=env | variables, **streams) as process:
            monitor = _Monitor(process.pid)
            monitor.start()
            try:
                process.wait()
                wall, reaped, others = (a - b for a, b in zip(_clocks(), before, strict=True))
            finally:
                monitor.finished.set()
                monitor.join()
        output.seek(0)
        errors.seek(0)
        if process.returncode:
            raise ProcessError(f"{command} failed:\n{(output.read() + errors.read())[-3000:]}")
        # Each count misses something: the kernel's any orphans, and the polls each process's end.
        cpu = max(reaped, sum(monitor.cpu_seconds.values()))
        load = max(others - cpu, 0) / wall / psutil.cpu_count()
        values = (round(value, 3) for value in (wall, cpu, monitor.peak_bytes / 1e9, load))
        return dict(zip(COSTS, values, strict=True)), output.read()


def _clocks() -> tuple[float, float, float]:
    """Return the wall time, and the CPU time of our finished children and of all but ourselves."""
    own = os.times()
    machine = psutil.cpu_times()
    return (
        time.perf_counter(),
        own.children_user + own.children_system,
        machine.user + machine.nice + machine.system - own.user - own.system,
    )


class _Monitor(Thread):
    """Polls a process and its descendants, since nobody waits for workers such as Ray's."""

    def __init__(self, pid: int) -> None:
        super().__init__(daemon=True)
        self.root = psutil.Process(pid)
        self.finished = Event()
        self.cpu_seconds = {self.root: 0.0}
        self.peak_bytes = 0

    def run(self) -> None:
        polls = 0
        while not self.finished.wait(POLL_SECONDS):
            self.poll(reads_memory=polls % POLLS_PER_MEMORY == 0)
            polls += 1

    def poll(self, *, reads_memory: bool) -> None:
        if reads_memory:
            with suppress(psutil.Error):
                for child in self.root.children(recursive=True):
                    self.cpu_seconds.setdefault(child, 0.0)
        total = 0
        for process in self.cpu_seconds:
            with suppress(psutil.Error):
                self.cpu_seconds[process] = sum(process.cpu_times()[:2])
                if reads_memory:  # Linux divides shared pages among their processes.
                    memory = process.memory_full_info()
                    total += getattr(memory, "pss", memory.uss)
        self.peak_bytes = max(self.peak_bytes, total)
