"""The local engine: tasks run in pools of worker processes on this machine.

Each core has one *lane*, a pool with a single worker. A client stays with its lane, which thus
keeps its caches. Work that is needed only later, such as a baseline, runs in a further pool of low
priority, so the operating system gives it the time in which the server works alone.

If the models compute on GPUs, each lane's worker sees one of them, which it may share with others.
There is then no further pool, since a GPU's memory knows no priorities. A task that runs out of
memory is repeated with half as many workers per GPU, and in the end by the driver alone.

Whatever cannot be sent to a worker runs in the driver, and so does everything until the fork server
has finished its imports. Tasks are seeded, so their results are the same wherever they run.
"""

import logging
import math
import pickle
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice, starmap
from pathlib import Path
from typing import Any

from fedkd._utils.compute_settings import NUM_WORKERS
from fedkd._utils.gpus import release_gpu, select_gpu
from fedkd._utils.heartbeat import ACTIVITY
from fedkd._utils.host_process import own_process
from fedkd._utils.locks import POLL_SECONDS
from fedkd._utils.plugins import plugin_hash
from fedkd._utils.progress import SLOW_SECONDS, log_status
from fedkd._utils.user_code import Function, registered_functions, short_name
from fedkd.app.engines.local_cores import Lanes, warn_of_one_core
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
from fedkd.models.hardware import is_out_of_memory

logger = logging.getLogger(__name__)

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
    num_lanes: int  # that were open at the time


@dataclass
class Pools:
    """The workers of one command, which start when they get their first task.

    Attributes:
        is_requested: Whether the user has set the number of lanes. Tasks then wait for the fork
            server, and one that runs in the driver after all says why.
        server: The fork server, or None if it has failed.
        by_lane: The pool of each lane, by its index and that of any GPU.
        clients: The position of each client, in the order of their first tasks.
        pending: The tasks of each lane that were unfinished when it got its last one.
        has_warned: Whether a task has said why it runs in the driver.
        max_per_gpu: The most workers on a GPU, since its memory has run out.
    """

    is_requested: bool
    server: ForkServer | None = None
    by_lane: dict[tuple[int, int | None], WorkerPool] = field(default_factory=dict)
    clients: dict[Hashable, int] = field(default_factory=dict)
    pending: dict[int, list[Future[bytes]]] = field(default_factory=dict)
    has_warned: bool = False
    max_per_gpu: int | None = None

    def num_open(self, lanes: Lanes) -> int:
        """Return how many of the lanes take tasks."""
        if self.max_per_gpu is None or not lanes.gpus:
            return lanes.count
        return min(lanes.count, self.max_per_gpu * len(set(lanes.gpus)))

    def halve(self, lanes: Lanes) -> None:
        """Halve the workers per GPU. All must be idle, and end, since even that takes memory."""
        self.max_per_gpu = math.ceil(self.num_open(lanes) / len(set(lanes.gpus))) // 2
        logger.info("A GPU is short of memory, so it now has %d workers.", self.max_per_gpu)
        WorkerPool.close_all(self.by_lane.values())
        self.by_lane.clear()

    def is_ready(self, lanes: Lanes) -> bool:
        """Return whether workers can start. Tasks for a GPU are long enough to wait for that."""
        timeout = None if self.is_requested or lanes.gpus else 0
        try:
            return bool(self.server and self.server.is_ready(timeout))
        except OSError as error:
            self.server = None
            self.explain(f"no worker starts ({error})")
            return False

    def choose_lane(self, affinity: Hashable, lanes: Lanes) -> int:
        """Return a client's lane, or for None the one with the fewest unfinished tasks."""
        count = self.num_open(lanes)
        if affinity is not None:
            return self.clients.setdefault(affinity, len(self.clients)) % count
        load = Counter({lane: sum(not f.done() for f in own) for lane, own in self.pending.items()})
        return min(range(count), key=load.__getitem__)

    def submit(self, lane: int, lanes: Lanes, request: WorkerRequest) -> WorkerCall:
        """Send a task to one of the lanes."""
        assert self.server is not None
        gpu = lanes.gpus[lane] if lanes.gpus else None
        if (lane, gpu) not in self.by_lane:
            size, niceness = (lanes.count, SPARE_NICENESS) if lane == _SPARE else (1, 0)
            variables = {} if gpu is None else select_gpu(gpu)
            self.by_lane[lane, gpu] = WorkerPool(self.server, size, niceness, variables)
        call = self.by_lane[lane, gpu].submit(pickle.dumps(request))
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
        lanes: Those that this part of a command uses, such as one trial of a sweep.
        plugins: The files that workers must import.
        functions: The registered functions that the scenario may name.
        own_modules: The user's modules, if the scenario runs any code of theirs.
        overlaps: Whether seeds, rows and folds may overlap.
        sources: Return this run's tasks that can start before their results are needed.
        ahead: Those that have started, by their output.
    """

    pools: Pools
    lanes: Lanes
    plugins: tuple[str, ...] = ()
    functions: dict[str, Function] = field(default_factory=dict)
    own_modules: OwnModules = field(default_factory=dict)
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
                    call = self._send(task, self.pools.choose_lane(task.affinity, self.lanes))
                # A task's threads must not depend on whether a worker was ready for it.
                has_all_cores = is_alone and task.output is None
                started.append(call or (task if has_all_cores else self._as_in_worker(task)))
                # Without workers, the next task is created later, and may find them ready.
                while len(started) > (TASKS_PER_LANE * self.lanes.count if call else 0):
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
        if self.lanes.count > 1 and self.overlaps and min(len(calls), self.max_runs) > 1:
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
        return self.pools.num_open(self.lanes) > 1 and self.pools.is_ready(self.lanes)

    def _as_in_worker[Result](self, task: Task[Result]) -> Task[Result]:
        """Return the task for the driver to run, with a worker's share of the cores."""
        return replace(task, function=partial(_share_cores, self.lanes.count, task.function))

    def _start_ahead(self) -> None:
        if self.lanes.gpus:
            return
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
        has_gpu = bool(self.lanes.gpus)
        if has_gpu:
            release_gpu()  # The driver computes on the first lane's GPU.
        request = WorkerRequest(
            payload, plugins, self.own_modules, Path.cwd(), level, self.lanes.count, has_gpu
        )
        call = self.pools.submit(lane, self.lanes, request)
        return _Sent(task, call, self.pools.num_open(self.lanes))

    def _finish[Result](self, started: _Sent | Task[Result]) -> Result:
        """Return a worker's result, or run a task that no worker can."""
        if isinstance(started, Task):
            self.raise_if_stopped()
            return self._run_here(started)
        report = self._await_report(started)
        task: Task[Result] = started.task
        if report.lacked_memory:
            self._make_room(started.num_lanes)
            lane = self.pools.choose_lane(task.affinity, self.lanes) if self._can_send else None
            again = None if lane is None else self._send(task, lane)
            return self._finish(again or self._as_in_worker(task))
        if report.obstacle:
            self.pools.explain(f"a worker cannot run a task: {report.obstacle}")
            return self._finish(self._as_in_worker(task))
        result: Result = report.deliver()
        return result

    def _run_here[Result](self, task: Task[Result]) -> Result:
        """Run a task in the driver, and again with fewer workers if they leave it no GPU memory."""
        while self.lanes.gpus and self.pools.by_lane:
            ACTIVITY.ran_out_of_memory = False
            try:
                result = task.run()
            except Exception as error:
                if not is_out_of_memory(error):
                    raise
            else:
                if not ACTIVITY.ran_out_of_memory:  # A client turns that error into a reply.
                    return result
            self._make_room(self.pools.num_open(self.lanes))
        return task.run()

    def _make_room(self, num_lanes: int) -> None:
        """Close half of the lanes once they are idle, unless fewer than ``num_lanes`` are left."""
        pools = self.pools
        while pools.num_open(self.lanes) >= num_lanes:
            busy = [reply for own in pools.pending.values() for reply in own if not reply.done()]
            if not busy:
                pools.halve(self.lanes)
                return
            with self.waiting():
                wait(busy, _WAIT_SECONDS)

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
            if len(set(self.lanes.gpus[: sent.num_lanes])) < sent.num_lanes and self.lanes.gpus:
                return Report(lacked_memory=True)  # Each worker has its models in the host's too.
            raise EngineError(
                f"The worker for {sent.task.name} died twice, probably from a lack of memory.",
                key="run.n_jobs",
                code="worker_died",
                hint="Lower `run.n_jobs`, to 1 for no workers, and repeat the command to resume.",
            ) from None
        except Exception as error:  # No worker has started, or its reply cannot be unpickled.
            return Report(obstacle=str(error))
        return report


def _share_cores[Result](count: int, function: Callable[..., Result], *arguments: Any) -> Result:
    with NUM_WORKERS.set(count):
        return function(*arguments)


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
    lanes: Lanes,
    plugins: tuple[str, ...],
    *,
    has_own_code: bool,
    is_requested: bool,
    overlaps: bool,
) -> Iterator[None]:
    """Run the tasks of a block on this machine's cores. Nested blocks share the workers.

    Args:
        lanes: The cores or GPUs to use. With one lane, all tasks run in this process.
        plugins: The plugin files that workers must import.
        has_own_code: Whether workers also need the user's modules and registered functions.
        is_requested: Whether the user has set the number of cores.
        overlaps: Whether seeds, rows and folds may overlap.
    """
    outer = ENGINE.get()
    if not (isinstance(outer, LocalEngine) or (outer is None and lanes.count > 1)):
        yield
        return
    modules = find_own_modules() if has_own_code and lanes.count > 1 else {}
    functions = _functions_to_send(modules) if modules else {}
    if outer is not None:
        inner = replace(
            outer,
            plugins=plugins,
            functions=functions,
            own_modules=modules,
            lanes=lanes,
            overlaps=overlaps,
            sources=[],
            ahead={},
        )
        with use_engine(inner):
            yield
        return
    pools = Pools(is_requested)
    max_runs = RUNS_PER_LANE * lanes.count
    engine = LocalEngine(
        pools, lanes, plugins, functions, modules, overlaps=overlaps, max_runs=max_runs
    )
    with own_process():
        try:
            pools.server = fork_server(lanes.preload)
        except OSError as error:
            pools.explain(f"no worker starts ({error})")
        try:
            with engine.activate():
                yield
        finally:
            WorkerPool.close_all(pools.by_lane.values())
