"""A private fork server, from which worker processes start in milliseconds.

It imports fedkd and its libraries once, while the driver does the same on another core. Unlike the
driver, it has no threads, so it is safe to fork. This module is quick to import.

``multiprocessing`` has one fork server per process, which the user's own pools share, and whose
workers run the user's script again. So this starts another one, through that package's internals.
"""

import atexit
import io
import multiprocessing
import os
import re
import signal
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from multiprocessing import context, forkserver, popen_forkserver, reduction, util
from typing import Any

from fedkd.errors import ScenarioError

JOBS_VARIABLE = "FEDKD_N_JOBS"
_IMPORTS = ["fedkd.app.engines.worker_imports"]
_ENVIRONMENT = {
    "PYTHONSAFEPATH": "1",  # The working directory may have a file that is named like a library.
    # These libraries would start threads as they load.
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
}


class WorkerServer:
    """The fork server of this process. :func:`worker_server` starts it.

    Attributes:
        has_started: Set once its imports have ended, whether or not they succeeded.
        is_ready: Whether it can fork workers.
    """

    def __init__(self) -> None:
        self.has_started = threading.Event()
        self.is_ready = False
        self.server: Any = forkserver.ForkServer()
        self.server.set_forkserver_preload(_IMPORTS)
        try:
            self.ensure_running()
        except OSError:  # Tasks then run in the driver.
            self.has_started.set()
        else:
            threading.Thread(target=self._await_imports, daemon=True).start()

    def ensure_running(self) -> None:
        """Start the server's process with the driver's module path, unless it is alive."""
        changes = _ENVIRONMENT | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        before = {name: os.environ[name] for name in changes if name in os.environ}
        os.environ.update(changes)
        try:
            self.server.ensure_running()
        finally:
            for name in changes.keys() - before.keys():
                del os.environ[name]
            os.environ.update(before)

    def _await_imports(self) -> None:
        with suppress(OSError, EOFError):
            probe = WorkerProcess(self)
            probe.start()
            probe.join()
            self.is_ready = probe.exitcode == 0
        self.has_started.set()

    def stop(self) -> None:
        """End the server, even in the middle of its imports."""
        self.is_ready = False
        if pid := self.server._forkserver_pid:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
                self.server._stop()


class _Launch(popen_forkserver.Popen):
    """Forks a worker that gets the driver's module path, but not its ``__main__``."""

    def _launch(self, process: WorkerProcess) -> None:
        request = io.BytesIO()
        context.set_spawning_popen(self)
        try:
            for part in ({"sys_path": sys.path}, process):
                reduction.dump(part, request)
        finally:
            context.set_spawning_popen(None)
        self.sentinel, pipe = process.server.server.connect_to_new_process(self._fds)  # type: ignore[attr-defined]  # private
        # The pipe stays open, so that its end tells the worker that the driver has died.
        self.finalizer = util.Finalize(self, util.close_fds, (pipe, self.sentinel))  # type: ignore[attr-defined]  # not in the stubs
        with open(pipe, "wb", closefd=False) as stream:
            stream.write(request.getbuffer())
        self.pid = forkserver.read_signed(self.sentinel)


class WorkerProcess(context.ForkServerProcess):
    """A process that is forked from ``server``."""

    _Popen = staticmethod(_Launch)

    def __init__(self, server: WorkerServer, **options: Any) -> None:
        super().__init__(**options)
        self.server = server

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "server"}


class WorkerContext(context.ForkServerContext):
    """The ``mp_context`` of a pool. It remembers its ``processes``, so that they can be killed."""

    def __init__(self, server: WorkerServer) -> None:
        self.server = server
        self.processes: list[WorkerProcess] = []

    def Process(self, **options: Any) -> WorkerProcess:  # type: ignore[override]  # noqa: N802  # the pool's interface
        """Create a worker."""
        self.server.ensure_running()
        self.processes.append(WorkerProcess(self.server, **options))
        return self.processes[-1]


@cache
def worker_server() -> WorkerServer:
    """Return this process's fork server, which starts with the first call."""
    return WorkerServer()


@atexit.register
def stop_worker_server() -> None:
    """End the fork server if there is one, and free its memory."""
    if worker_server.cache_info().currsize:
        worker_server().stop()
        worker_server.cache_clear()


def requested_jobs(n_jobs: int | None) -> int | None:
    """Return ``run.n_jobs``, or else the value of its environment variable, if it has one."""
    setting = os.environ.get(JOBS_VARIABLE)
    if n_jobs is not None or not setting:
        return n_jobs
    if not re.fullmatch(r"-?[1-9]\d{0,5}", setting):
        message = "$key is $value, but must be a number of cores, or -1 for all."
        raise ScenarioError(message, key=JOBS_VARIABLE, value=setting)
    return int(setting)


def can_have_workers(n_jobs: int | None) -> bool:
    """Return whether this process may start workers. In a user's own pool, it must be asked to."""
    if n_jobs == 1 or multiprocessing.current_process().daemon or getattr(sys, "frozen", False):
        return False
    return n_jobs is not None or multiprocessing.parent_process() is None


def prepare_workers(*settings: object, n_jobs: int | None = None) -> None:
    """Let the fork server import while the caller does, unless the run may not want workers.

    Args:
        settings: A command's scenario and overrides, before they are parsed. If they mention the
            backend or ``n_jobs``, the server starts when the run has read them.
        n_jobs: The argument of that name, if the command has one.
    """
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    is_wanted = cores != 1 and can_have_workers(requested_jobs(n_jobs))
    if is_wanted and not any(map(_mentions_engine, settings)):
        worker_server()


def _mentions_engine(value: object) -> bool:
    if isinstance(value, Mapping):
        return any(_mentions_engine(key) or _mentions_engine(value[key]) for key in value)
    if isinstance(value, str | os.PathLike) and str(value).endswith(".toml"):
        with suppress(OSError, ValueError), open(value, encoding="utf-8") as file:  # noqa: PTH123
            value = file.read(2**20)
    return isinstance(value, str) and ("n_jobs" in value or "backend" in value)


os.register_at_fork(after_in_child=worker_server.cache_clear)  # The server is the parent's.
