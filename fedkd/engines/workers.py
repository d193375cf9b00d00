"""Processes that work side by side for one run, as many as ``run.num_workers`` says.

Whoever has several things to do that share nothing hands them to :func:`parallel_starmap`. Each computes on
one thread and draws from generators of its own, so the results are the same for any number.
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
    """Processes that each call one function after the other.

    They are no children of :mod:`multiprocessing`, which would import the user's script once more.
    """

    def __init__(self, count: int, plugins: Sequence[str]) -> None:
        self._idle: SimpleQueue[Connection] = SimpleQueue()
        self._processes: list[subprocess.Popen[bytes]] = []
        # Modules are looked for where this process does it, and nowhere else.
        places = os.pathsep.join(place or str(Path.cwd()) for place in sys.path)
        variables = {**os.environ, "PYTHONPATH": places, "PYTHONSAFEPATH": "1"}
        for _ in range(count):
            ours, theirs = Pipe()
            command = [sys.executable, "-m", __name__, str(theirs.fileno()), *plugins]
            self._processes.append(
                subprocess.Popen(command, pass_fds=[theirs.fileno()], env=variables)
            )
            theirs.close()
            self._idle.put(ours)

    def starmap(
        self, function: Callable[..., Result], tasks: Iterable[tuple[Any, ...]]
    ) -> Iterator[Result]:
        """Yield what :func:`parallel_starmap` yields."""
        with ThreadPoolExecutor(len(self._processes)) as threads:
            try:
                yield from threads.map(lambda task: self._call(function, task), tasks)
            except KeyboardInterrupt:
                self.stop()  # or the threads would wait for work that takes minutes
                raise

    def _call(self, function: Callable[..., Result], arguments: tuple[Any, ...]) -> Result:
        pipe = self._idle.get()
        try:
            pipe.send((function, arguments))
            result, error = pipe.recv()
        except (EOFError, OSError) as lost:
            raise EngineError(
                "Expected every process of run.num_workers to stay alive; one has ended, perhaps for "
                "want of memory. Try the same command again, or a smaller run.num_workers"
            ) from lost
        finally:
            self._idle.put(pipe)
        if error is not None:
            raise error
        return result  # type: ignore[no-any-return]  # what the function returned

    def stop(self) -> None:
        """End the processes."""
        for process in self._processes:
            process.kill()
            process.wait()


@contextmanager
def worker_pool(count: int, plugins: Sequence[str] = ()) -> Iterator[None]:
    """Let :func:`parallel_starmap` use so many processes inside the block; for one it needs none.

    ``plugins`` are files of code that the scenario names, by whole paths.
    """
    global _current  # noqa: PLW0603  # a process carries out one run at a time
    if count == 1:
        yield
        return
    before, _current = _current, WorkerPool(count, plugins)
    try:
        yield
    finally:
        _current.stop()
        _current = before


def parallel_starmap(
    function: Callable[..., Result], tasks: Iterable[tuple[Any, ...]]
) -> Iterator[Result]:
    """Yield what a function returns for the arguments of each task, in their order.

    Args:
        function: one of a module. Where there are workers it is called in their processes.
        tasks: arguments that can be pickled, of calls that do not depend on each other.

    Raises:
        EngineError: a process has ended.
        Exception: whatever the function raises.
    """
    if _current is None:
        return (function(*task) for task in tasks)
    return _current.starmap(function, tasks)


def worker_loop(pipe: Connection) -> None:
    """Call the functions that come through a pipe until its other end is gone."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # who asked for the work ends this process too
    threading.Thread(target=_end_with, args=(os.getppid(),), daemon=True).start()
    while True:
        try:
            function, arguments = pipe.recv()
        except EOFError:
            return
        result, error = None, None
        try:
            result = function(*arguments)
        except Exception as raised:  # once more where the call came from
            error = raised
        pipe.send((result, error))


def _end_with(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(1)
    os._exit(1)


if __name__ == "__main__":
    load_plugins(sys.argv[2:])
    with disable_progress():  # the run's own process shows how far all of them are
        worker_loop(Connection(int(sys.argv[1])))
