"""A pool of ``run.num_workers`` processes for the independent tasks of a run."""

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
from typing import Any

from fedkd._utils.garbage_collection import tune_gc
from fedkd._utils.heartbeat import INTERVAL_SECONDS, heartbeats
from fedkd._utils.progress import disable_progress, log_status
from fedkd._utils.registry import load_plugins
from fedkd.app.engines.tasks import GRACE_SECONDS, Result, Task, use_engine
from fedkd.errors import EngineError


class WorkerPool:
    """A process pool that, unlike :mod:`multiprocessing`, does not reimport the user's script."""

    def __init__(self, count: int, plugins: Sequence[str]) -> None:
        self._count = count
        self._plugins = plugins
        self._workers = [self._start(index) for index in range(count)]
        self._idle: SimpleQueue[int] = SimpleQueue()
        for index in range(count):
            self._idle.put(index)

    def _start(self, index: int) -> tuple[subprocess.Popen[bytes], Connection]:
        from fedkd.models.runtime import worker_environment  # noqa: PLC0415  # imports PyTorch

        # Give the worker exactly this process's import path.
        python_path = os.pathsep.join(entry or str(Path.cwd()) for entry in sys.path)
        env = {**os.environ, "PYTHONPATH": python_path, "PYTHONSAFEPATH": "1"}
        env |= worker_environment(index, self._count)
        pipe, child_pipe = Pipe()
        with child_pipe:
            command = [sys.executable, "-m", __name__, str(child_pipe.fileno()), *self._plugins]
            return subprocess.Popen(command, pass_fds=[child_pipe.fileno()], env=env), pipe

    def run(self, tasks: Iterable[Task[Result]]) -> Iterator[Result]:
        """Run tasks in parallel and yield their results in order."""
        with ThreadPoolExecutor(self._count) as threads:
            try:
                yield from threads.map(self._call, tasks)
            except KeyboardInterrupt:
                self.stop()  # Otherwise, the threads would wait for long-running tasks.
                raise

    def coordinate(
        self, function: Callable[..., Result], calls: Iterable[tuple[Any, ...]]
    ) -> Iterator[Result]:
        """Run each call, with all the tasks that it submits, in one worker."""
        return self.run(Task(function, call, "trial") for call in calls)

    def _call(self, task: Task[Any]) -> Any:
        index = self._idle.get()
        process, pipe = self._workers[index]
        try:
            pipe.send(task)
            result, error = _await_result(pipe, task)
        except TimeoutError:
            process.kill()
            process.wait()
            self._workers[index] = self._start(index)
            return None
        except (EOFError, OSError) as cause:
            raise EngineError(
                f"The worker for {task.name} died, possibly because it ran out of memory.",
                key="run.num_workers",
                code="worker_died",
                hint="Run the command again to resume, or lower `run.num_workers`.",
            ) from cause
        finally:
            self._idle.put(index)
        if error is not None:
            raise error
        return result

    def stop(self) -> None:
        """Kill the worker processes."""
        for process, _ in self._workers:
            process.kill()
            process.wait()


def _await_result(pipe: Connection, task: Task[Any]) -> list[Any]:
    """Show a task's heartbeats until it returns a result and an error, or raise TimeoutError."""
    idle = silence = 0.0
    while max(idle, silence - GRACE_SECONDS) <= task.timeout:
        silence += INTERVAL_SECONDS
        if pipe.poll(INTERVAL_SECONDS):
            kind, *values = pipe.recv()
            if kind == "result":
                return list(values)
            progress, idle = values
            silence = 0.0
            log_status(task.name, progress)
    raise TimeoutError


@contextmanager
def worker_pool(count: int, plugins: Sequence[str] = ()) -> Iterator[None]:
    """Run the enclosed block's tasks on ``count`` processes, which load the ``plugins`` files."""
    if count == 1:
        yield
        return
    pool = WorkerPool(count, plugins)
    try:
        with use_engine(pool):
            yield
    finally:
        pool.stop()


def worker_loop(pipe: Connection) -> None:
    """Execute the tasks received through a pipe until it is closed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C and kills its workers.
    threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    while True:
        try:
            task = pipe.recv()
        except EOFError:
            return
        result, error = None, None
        try:
            with heartbeats(lambda *values: pipe.send(("heartbeat", *values))):
                result = task.run()
        except Exception as raised:  # Re-raised in the parent.
            error = raised
        pipe.send(("result", result, error))


def _exit_with_parent(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(1)
    os._exit(1)


if __name__ == "__main__":
    tune_gc()
    load_plugins(sys.argv[2:])
    with disable_progress():  # The parent displays the overall progress.
        worker_loop(Connection(int(sys.argv[1])))
