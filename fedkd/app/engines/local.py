"""The local engine: tasks run in pools of worker processes on this machine.

Each core has one *lane*, a pool with a single worker. A client stays with its lane, which thus
keeps its caches. Work that is needed only later, such as a baseline, runs in a further pool of low
priority, so the operating system gives it the time in which the server works alone.

Whatever cannot be sent to a worker runs in the driver, and so does everything until the fork server
has finished its imports. Tasks are seeded, so their results are the same wherever they run.
"""

import logging
import os
import pickle
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import chain, islice, starmap
from pathlib import Path
from typing import Any

from fedkd._utils.host_process import own_process
from fedkd._utils.locks import POLL_SECONDS
from fedkd._utils.progress import SLOW_SECONDS, log_status
from fedkd._utils.user_code import RunFunctions, registered_functions, serialize
from fedkd.app.engines import local_worker
from fedkd.app.engines.fork_server import WorkerContext, stop_worker_server, worker_server
from fedkd.app.engines.turns import TurnTakingEngine
from fedkd.errors import EngineError
from fedkd.federation.tasks import ENGINE, Task, TaskSource, use_engine

TASKS_PER_LANE = 8  # that wait or run at a time, since each one's reply is held in memory
RUNS_PER_LANE = 2  # that overlap, so that one can use a core while another's server works
# A larger value would starve a baseline on a machine that other programs keep busy.
SPARE_NICENESS = 6
_SPARE = -1  # in place of a lane's index
_WAIT_SECONDS = 1.0


@dataclass
class _Sent:
    task: Task[Any]
    lane: int
    arguments: tuple[Any, ...]
    future: Future[bytes]


@dataclass
class Pools:
    """The workers of one command, which start when they get their first task.

    Attributes:
        num_lanes: The number of cores to use.
        lanes: The lane of each client.
        pending: The tasks of each lane that were unfinished when it got its last one.
    """

    num_lanes: int
    context: WorkerContext
    executors: dict[int, ProcessPoolExecutor] = field(default_factory=dict)
    lanes: dict[Hashable, int] = field(default_factory=dict)
    pending: dict[int, list[Future[bytes]]] = field(default_factory=dict)

    def choose_lane(self, affinity: Hashable) -> int:
        """Return a client's lane, or for None the one with the fewest unfinished tasks."""
        if affinity is not None:
            return self.lanes.setdefault(affinity, len(self.lanes) % self.num_lanes)
        load = Counter({lane: sum(not f.done() for f in own) for lane, own in self.pending.items()})
        return min(range(self.num_lanes), key=load.__getitem__)

    def submit(self, lane: int, arguments: tuple[Any, ...]) -> Future[bytes]:
        """Send a task to a lane. Its worker is replaced if it has died."""
        with suppress(KeyError, BrokenProcessPool):
            return self._submit(lane, arguments)
        is_spare = lane == _SPARE
        self.executors[lane] = ProcessPoolExecutor(
            self.num_lanes if is_spare else 1,
            self.context,
            local_worker.start_worker,
            (dict(os.environ), SPARE_NICENESS if is_spare else 0),
        )
        return self._submit(lane, arguments)

    def _submit(self, lane: int, arguments: tuple[Any, ...]) -> Future[bytes]:
        future = self.executors[lane].submit(local_worker.execute, *arguments)
        self.pending[lane] = [*(f for f in self.pending.get(lane, ()) if not f.done()), future]
        return future

    def close(self) -> None:
        """End all workers now. Their files are written atomically, so a run can resume."""
        for process in self.context.processes:
            if process.pid:
                process.kill()
        for executor in self.executors.values():
            executor.shutdown(cancel_futures=True)


@dataclass(frozen=True)
class LocalEngine(TurnTakingEngine):
    """Run tasks on this machine's cores. Create it with :func:`open_local`.

    Attributes:
        pools: The workers.
        plugins: The files that workers must import.
        functions: The registered functions that the scenario may name.
        uses_workers: If false, this part of a command runs in the driver, such as one trial.
        overlaps: Whether seeds, rows and folds may overlap.
        sources: Return this run's tasks that can start before their results are needed.
        ahead: Those that have started, by their output.
    """

    pools: Pools
    plugins: tuple[str, ...] = ()
    functions: RunFunctions = field(default_factory=RunFunctions)
    uses_workers: bool = True
    overlaps: bool = True
    sources: list[TaskSource] = field(default_factory=list)
    ahead: dict[Path | None, _Sent] = field(default_factory=dict)

    def run[Result](self, tasks: Iterable[Task[Result]]) -> Iterator[Result]:
        """Run tasks in parallel, and yield their results in order."""
        self._start_ahead()
        remaining = iter(tasks)
        first = list(islice(remaining, 2))
        # Sending a lone task would only cost time, unless another thread can use the driver.
        is_alone = len(first) == 1 and first[0].affinity is None and not self.has_siblings
        started: deque[_Sent | Task[Result]] = deque()
        try:
            for task in chain(first, remaining):
                call = self.ahead.pop(task.output, None)
                if call is None and not is_alone and self._can_send:
                    call = self._send(task, self.pools.choose_lane(task.affinity))
                started.append(call or task)
                # Without workers, the next task is created later, and may find them ready.
                while len(started) > (TASKS_PER_LANE * self.pools.num_lanes if call else 0):
                    yield self._finish(started.popleft())
            while started:
                yield self._finish(started.popleft())
        except KeyboardInterrupt, SystemExit:
            self.stopped.set()
            raise
        finally:
            # A task that has begun must end before its caller repeats it, or deletes its files.
            futures = [c.future for c in started if isinstance(c, _Sent) and not c.future.cancel()]
            if futures and not self.stopped.is_set():
                wait(futures)

    def coordinate[Result](
        self, function: Callable[..., Result], calls: Iterable[tuple[Any, ...]]
    ) -> Iterator[Result]:
        """Overlap calls that submit tasks, and yield their results in order."""
        calls = list(calls)
        if self.uses_workers and self.overlaps and min(len(calls), self.max_runs) > 1:
            return super().coordinate(function, calls)
        return starmap(function, calls)

    @contextmanager
    def run_ahead(self, source: TaskSource) -> Iterator[None]:
        """Start the tasks of ``source`` at a low priority, as they become possible in a block."""
        self.sources.append(source)
        try:
            yield
        finally:
            self.sources.remove(source)

    def pause(self) -> None:
        """Let the other threads run for a moment."""
        with self.waiting():
            time.sleep(POLL_SECONDS)

    @property
    def _can_send(self) -> bool:
        return self.uses_workers and self.pools.context.server.is_ready

    def _start_ahead(self) -> None:
        for task in chain.from_iterable(source() for source in self.sources if self._can_send):
            if call := self._send(task, _SPARE):
                self.ahead[task.output] = call

    def _send(self, task: Task[Any], lane: int) -> _Sent | None:
        """Submit a task, or return None if it cannot be pickled or no worker can start."""
        try:
            payload = serialize((self.functions, task))
        except Exception:  # A user's object can raise anything.
            return None
        level = logging.getLogger("fedkd").getEffectiveLevel()
        arguments = (payload, self.plugins, Path.cwd(), level)
        try:
            return _Sent(task, lane, arguments, self.pools.submit(lane, arguments))
        except OSError, EOFError:  # such as a system without shared memory for semaphores
            self.pools.context.server.is_ready = False
            return None

    def _finish[Result](self, call: _Sent | Task[Result]) -> Result:
        """Return the result of a call, which is repeated once if its worker dies, or run a task."""
        if isinstance(call, Task):
            return call.run()
        if self._has_crashed(call):
            call.future = self.pools.submit(call.lane, call.arguments)
        if self._has_crashed(call):
            raise EngineError(
                f"The worker for {call.task.name} died twice, probably from a lack of memory.",
                key="run.n_jobs",
                code="worker_died",
                hint="Lower `run.n_jobs`, to 1 for no workers, and repeat the command to resume.",
            )
        report: local_worker.Report = pickle.loads(call.future.result())
        result: Result = call.task.run() if report.is_unreadable else report.deliver()
        return result

    def _has_crashed(self, call: _Sent) -> bool:
        """Wait for a call to end, and say now and then that it is still running."""
        start = time.monotonic()
        while not call.future.done():
            with self.waiting():
                wait([call.future], _WAIT_SECONDS)
            if time.monotonic() - start > SLOW_SECONDS:
                log_status(call.task.name, f"{time.monotonic() - start:.0f} s")
        return isinstance(call.future.exception(), BrokenProcessPool)


@contextmanager
def open_local(
    num_lanes: int, plugins: tuple[str, ...], *, has_own_code: bool, waits: bool, overlaps: bool
) -> Iterator[None]:
    """Run the tasks of a block on this machine's cores. Nested blocks share the workers.

    Args:
        num_lanes: The number of cores to use. With 1, all tasks run in this process.
        plugins: The plugin files that workers must import.
        has_own_code: Whether workers also need the functions that this process has registered.
        waits: Whether to wait for the fork server's imports, instead of starting in the driver.
        overlaps: Whether seeds, rows and folds may overlap.
    """
    outer = ENGINE.get()
    functions = RunFunctions(registered_functions() if has_own_code else {})
    if isinstance(outer, LocalEngine):
        inner = replace(
            outer,
            plugins=plugins,
            functions=functions,
            uses_workers=num_lanes > 1,
            overlaps=overlaps,
            sources=[],
            ahead={},
        )
        with use_engine(inner):
            yield
        return
    if outer is not None or num_lanes == 1:
        if worker_server.cache_info().currsize and not worker_server().has_started.is_set():
            stop_worker_server()  # It was started in case this command needed it.
        yield
        return
    server = worker_server()
    if waits:
        server.has_started.wait()
    pools = Pools(num_lanes, WorkerContext(server))
    engine = LocalEngine(
        pools, plugins, functions, overlaps=overlaps, max_runs=RUNS_PER_LANE * num_lanes
    )
    try:
        with own_process(), engine.activate():
            yield
    finally:
        pools.close()
        if server.has_started.is_set() and not server.is_ready:
            stop_worker_server()  # The next command tries again.
