"""A pool of ``run.num_workers`` processes for the independent tasks of a run.

Each task is single-threaded and separately seeded, so results do not depend on the pool size.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from typing import Any, TypeVar

from fedkd._utils.progress import disable_progress
from fedkd.errors import EngineError
from fedkd.registry import load_plugins

Result = TypeVar("Result")
_current: WorkerPool | None = None


class WorkerPool:
    """A process pool that, unlike :mod:`multiprocessing`, does not reimport the user's script."""

    def __init__(self, count: int, plugins: Sequence[str]) -> None:
        self._idle: SimpleQueue[Connection] = SimpleQueue()
        self._processes: list[subprocess.Popen[bytes]] = []
        # Give the workers exactly this process's import path.
        python_path = os.pathsep.join(entry or str(Path.cwd()) for entry in sys.path)
        env = {**os.environ, "PYTHONPATH": python_path, "PYTHONSAFEPATH": "1"}
        for _ in range(count):
            parent_pipe, child_pipe = Pipe()
            command = [sys.executable, "-m", __name__, str(child_pipe.fileno()), *plugins]
            self._processes.append(
                subprocess.Popen(command, pass_fds=[child_pipe.fileno()], env=env)
            )
            child_pipe.close()
            self._idle.put(parent_pipe)

    def starmap(
        self, function: Callable[..., Result], tasks: Iterable[tuple[Any, ...]]
    ) -> Iterator[Result]:
        """Yield ``function(*task)`` for each task, in order."""
        with ThreadPoolExecutor(len(self._processes)) as threads:
            try:
                yield from threads.map(lambda task: self._call(function, task), tasks)
            except KeyboardInterrupt:
                self.stop()  # Otherwise, the threads would wait for long-running tasks.
                raise

    def _call(self, function: Callable[..., Result], arguments: tuple[Any, ...]) -> Result:
        pipe = self._idle.get()
        try:
            pipe.send((function, arguments))
            result, error = pipe.recv()
        except (EOFError, OSError) as cause:
            raise EngineError(
                "A worker process died, possibly because it ran out of memory.",
                code="worker_died",
                hint="Run the command again to resume, or lower `run.num_workers`.",
            ) from cause
        finally:
            self._idle.put(pipe)
        if error is not None:
            raise error
        return result  # type: ignore[no-any-return]  # unpickled from the worker

    def stop(self) -> None:
        """Kill the worker processes."""
        for process in self._processes:
            process.kill()
            process.wait()


@contextmanager
def worker_pool(count: int, plugins: Sequence[str] = ()) -> Iterator[None]:
    """Run :func:`parallel_starmap` on ``count`` processes, which load the ``plugins`` files."""
    global _current  # noqa: PLW0603  # A process executes one run at a time.
    if count == 1:
        yield
        return
    previous, _current = _current, WorkerPool(count, plugins)
    try:
        yield
    finally:
        _current.stop()
        _current = previous


def parallel_starmap(
    function: Callable[..., Result], tasks: Iterable[tuple[Any, ...]]
) -> Iterator[Result]:
    """Yield ``function(*task)`` for each task in order, using the worker pool if one is active.

    The function and arguments must be picklable, and the tasks independent. Exceptions propagate
    to the caller; :class:`EngineError` is raised if a worker dies.
    """
    if _current is None:
        return (function(*task) for task in tasks)
    return _current.starmap(function, tasks)


def worker_loop(pipe: Connection) -> None:
    """Execute the function calls received through a pipe until it is closed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C and kills its workers.
    threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    while True:
        try:
            function, arguments = pipe.recv()
        except EOFError:
            return
        result, error = None, None
        try:
            result = function(*arguments)
        except Exception as raised:  # Re-raised in the parent.
            error = raised
        pipe.send((result, error))


def _exit_with_parent(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(1)
    os._exit(1)


if __name__ == "__main__":
    load_plugins(sys.argv[2:])
    with disable_progress():  # The parent displays the overall progress.
        worker_loop(Connection(int(sys.argv[1])))
