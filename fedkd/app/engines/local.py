"""The local engine: tasks run in pools of worker processes on this machine.

Each core has one *lane*, a pool with a single worker. A client stays with its lane, which thus
keeps its caches. Work that is needed only later, such as a baseline, runs in a further pool of low
priority, so the operating system gives it the time in which the server works alone.

Whatever cannot be sent to a worker runs in the driver, and so does everything until the fork server
has finished its imports. Tasks are seeded, so their results are the same wherever they run.
"""

import logging
import pickle
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import chain, islice, starmap
from pathlib import Path
from typing import Any

from fedkd._utils.host_process import own_process
from fedkd._utils.locks import POLL_SECONDS
from fedkd._utils.plugins import plugin_hash
from fedkd._utils.progress import SLOW_SECONDS, log_status
from fedkd._utils.user_code import Function, registered_functions, short_name
from fedkd.app.engines.local_cores import warn_of_one_core
from fedkd.app.engines.local_worker import Report, WorkerRequest
from fedkd.app.engines.own_modules import OwnModules, dump_by_value, find_own_modules
from fedkd.app.engines.turns import TurnTakingEngine
from fedkd.app.engines.workers import (
    ForkServer,
    WorkerCall,
    WorkerDiedError,
    WorkerPool,
    fork_server,
)
from fedkd.errors import EngineError
from fedkd.federation.tasks import ENGINE, Task, TaskSource, use_engine

TASKS_PER_LANE = 8  # that wait or run at a time, since each one's reply is held in memory
RUNS_PER_LANE = 2  # that overlap, so that one can use a core while another's server works
# A larger value would starve a baseline on a machine that other programs keep busy.
SPARE_NICENESS = 6
_SPARE = -1  # in place of a lane's index
_WAIT_SECONDS = 1.0


@dataclass(frozen=True)
class _Sent:
    task: Task[Any]
    call: WorkerCall


@dataclass
class Pools:
    """The workers of one command, which start when they get their first task.

    Attributes:
        num_lanes: The number of cores to use.
        is_requested: Whether the user has set that number. Tasks then wait for the fork server,
            and one that runs in the driver after all says why.
        server: The fork server, or None if it has failed.
        by_lane: The pool of each lane.
        lanes: The lane of each client.
        pending: The tasks of each lane that were unfinished when it got its last one.
        has_warned: Whether a task has said why it runs in the driver.
    """

    num_lanes: int
    is_requested: bool
    server: ForkServer | None = None
    by_lane: dict[int, WorkerPool] = field(default_factory=dict)
    lanes: dict[Hashable, int] = field(default_factory=dict)
    pending: dict[int, list[Future[bytes]]] = field(default_factory=dict)
    has_warned: bool = False

    def is_ready(self) -> bool:
        """Return whether workers can start."""
        try:
            return bool(self.server and self.server.is_ready(None if self.is_requested else 0))
        except OSError as error:
            self.server = None
            self.explain(f"no worker starts ({error})")
            return False

    def choose_lane(self, affinity: Hashable) -> int:
        """Return a client's lane, or for None the one with the fewest unfinished tasks."""
        if affinity is not None:
            return self.lanes.setdefault(affinity, len(self.lanes) % self.num_lanes)
        load = Counter({lane: sum(not f.done() for f in own) for lane, own in self.pending.items()})
        return min(range(self.num_lanes), key=load.__getitem__)

    def submit(self, lane: int, request: WorkerRequest) -> WorkerCall:
        """Send a task to a lane."""
        assert self.server is not None
        if lane not in self.by_lane:
            size, niceness = (self.num_lanes, SPARE_NICENESS) if lane == _SPARE else (1, 0)
            self.by_lane[lane] = WorkerPool(self.server, size, niceness)
        call = self.by_lane[lane].submit(pickle.dumps(request))
        self.pending[lane] = [*(f for f in self.pending.get(lane, ()) if not f.done()), call.reply]
        return call

    def explain(self, reason: str) -> None:
        """Say why a task runs in the driver, once per command."""
        if self.is_requested and not self.has_warned:
            self.has_warned = True
            warn_of_one_core(reason)


@dataclass(frozen=True)
class LocalEngine(TurnTakingEngine):
    """Run tasks on this machine's cores. Create it with :func:`open_local`.

    Attributes:
        pools: The workers.
        plugins: The files that workers must import.
        functions: The registered functions that the scenario may name.
        own_modules: The user's modules, if the scenario runs any code of theirs.
        uses_workers: If false, this part of a command runs in the driver, such as one trial.
        overlaps: Whether seeds, rows and folds may overlap.
        sources: Return this run's tasks that can start before their results are needed.
        ahead: Those that have started, by their output.
    """

    pools: Pools
    plugins: tuple[str, ...] = ()
    functions: dict[str, Function] = field(default_factory=dict)
    own_modules: OwnModules = field(default_factory=dict)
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
            # To wait for its result instead would hold up a Ctrl-C in that caller.
            calls = [sent.call for sent in started if isinstance(sent, _Sent)]
            for abandoned in calls:
                abandoned.is_abandoned.set()
            running = [abandoned.reply for abandoned in calls if not abandoned.reply.cancel()]
            if not self.stopped.is_set():
                wait(running)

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
        return self.uses_workers and self.pools.is_ready()

    def _start_ahead(self) -> None:
        for task in chain.from_iterable(source() for source in self.sources if self._can_send):
            if call := self._send(task, _SPARE):
                self.ahead[task.output] = call

    def _send(self, task: Task[Any], lane: int) -> _Sent | None:
        """Submit a task, or return None if it cannot be pickled."""
        try:
            payload = dump_by_value((self.functions, task), self.own_modules)
        except Exception as error:  # A user's object can raise anything.
            self.pools.explain(f"a task cannot be copied to a worker ({error})")
            return None
        plugins = {file: plugin_hash(file) for file in self.plugins}
        level = logging.getLogger("fedkd").getEffectiveLevel()
        request = WorkerRequest(payload, plugins, self.own_modules, Path.cwd(), level)
        return _Sent(task, self.pools.submit(lane, request))

    def _finish[Result](self, started: _Sent | Task[Result]) -> Result:
        """Return a worker's result, or run a task that no worker can."""
        if isinstance(started, Task):
            self.raise_if_stopped()
            return started.run()
        report = self._await_report(started)
        if report.obstacle:
            self.pools.explain(f"a worker cannot run a task: {report.obstacle}")
        result: Result = self._finish(started.task) if report.obstacle else report.deliver()
        return result

    def _await_report(self, sent: _Sent) -> Report:
        """Wait for a call to end, and say now and then that it is still running."""
        start = time.monotonic()
        while not sent.call.reply.done():
            with self.waiting():
                wait([sent.call.reply], _WAIT_SECONDS)
            if time.monotonic() - start > SLOW_SECONDS:
                log_status(sent.task.name, f"{time.monotonic() - start:.0f} s")
        try:
            report: Report = pickle.loads(sent.call.reply.result())
        except WorkerDiedError:
            raise EngineError(
                f"The worker for {sent.task.name} died twice, probably from a lack of memory.",
                key="run.n_jobs",
                code="worker_died",
                hint="Lower `run.n_jobs`, to 1 for no workers, and repeat the command to resume.",
            ) from None
        except Exception as error:  # No worker has started, or its reply cannot be unpickled.
            return Report(obstacle=str(error))
        return report


def _functions_to_send(modules: OwnModules) -> dict[str, Function]:
    """Return the registered functions, except those of earlier calls that cannot be pickled.

    A task itself carries those of this call.
    """
    functions = registered_functions()
    for name in [name for name in functions if name != short_name(name)]:
        try:
            dump_by_value(functions[name], modules)
        except Exception:  # A user's object can raise anything.
            del functions[name]
    return functions


@contextmanager
def open_local(
    num_lanes: int,
    plugins: tuple[str, ...],
    *,
    has_own_code: bool,
    is_requested: bool,
    overlaps: bool,
) -> Iterator[None]:
    """Run the tasks of a block on this machine's cores. Nested blocks share the workers.

    Args:
        num_lanes: The number of cores to use. With 1, all tasks run in this process.
        plugins: The plugin files that workers must import.
        has_own_code: Whether workers also need the user's modules and registered functions.
        is_requested: Whether the user has set the number of cores.
        overlaps: Whether seeds, rows and folds may overlap.
    """
    outer = ENGINE.get()
    if not (isinstance(outer, LocalEngine) or (outer is None and num_lanes > 1)):
        yield
        return
    modules = find_own_modules() if has_own_code and num_lanes > 1 else {}
    functions = _functions_to_send(modules) if modules else {}
    if outer is not None:
        inner = replace(
            outer,
            plugins=plugins,
            functions=functions,
            own_modules=modules,
            uses_workers=num_lanes > 1,
            overlaps=overlaps,
            sources=[],
            ahead={},
        )
        with use_engine(inner):
            yield
        return
    pools = Pools(num_lanes, is_requested)
    engine = LocalEngine(
        pools, plugins, functions, modules, overlaps=overlaps, max_runs=RUNS_PER_LANE * num_lanes
    )
    with own_process():
        try:
            pools.server = fork_server()
        except OSError as error:
            pools.explain(f"no worker starts ({error})")
        try:
            with engine.activate():
                yield
        finally:
            WorkerPool.close_all(pools.by_lane.values())
