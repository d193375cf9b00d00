"""Long-lived Ray actors for the tasks that use a GPU, one per GPU slot.

Ray reuses the process of an ordinary task for any GPU, but a process cannot switch GPUs once it has
initialized CUDA. An actor keeps its GPU, and with it its imports and the frozen models that it has
loaded. It also keeps its reservation, so idle actors are stopped when other tasks need the room.

If a task runs out of memory on a GPU that it shares, it and all later ones reserve twice as much.
"""

import math
import time
import uuid
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import ray
from ray import exceptions

from fedkd.app.engines.gpu_sharing import gpu_fraction
from fedkd.app.engines.ray_cluster import live_nodes
from fedkd.app.engines.ray_worker import CRASHES, GpuWorker

MAX_RETRIES = 3  # after the death of a worker or node
MAX_STARTING = 64  # per reservation; the autoscaler adds nodes for those that do not fit
MAX_IDLE_SECONDS = 120.0
MAX_UNNEEDED_START_SECONDS = 20.0  # enough to finish starting, if a slot was free


class Reservation(NamedTuple):
    """The CPU cores, GPUs and bytes of memory that a task holds. These are Ray's option names."""

    num_cpus: float
    num_gpus: float
    memory: int

    def can_run(self, needed: Reservation) -> bool:
        """Tell whether a worker with these resources takes a call that has ``needed``.

        An embedding needs only a GPU, so it does not make another kind of worker restart.
        """
        needs_only_gpu = not (needed.num_cpus or needed.memory)
        return needed == self or (needs_only_gpu and needed.num_gpus <= self.num_gpus)


@dataclass(eq=False)
class Call:
    """A task on its way through Ray.

    Attributes:
        reservation: The resources that it needs.
        arguments: The arguments of :func:`~fedkd.app.engines.ray_worker.execute` after the ID.
        id: Identifies the current attempt in its heartbeats.
        result: Reference to the outcome. In a pool, it is None until the last attempt has ended.
        retries: Number of times that a pool has queued it again.
    """

    reservation: Reservation
    arguments: tuple[Any, ...]
    id: str = field(default_factory=lambda: uuid.uuid4().hex)
    result: Any = None
    retries: int = 0


@dataclass(eq=False)
class _GpuActor:
    """An actor, with a reference to what it is doing: starting, running ``call`` or nothing."""

    actor: Any
    reservation: Reservation
    pending: Any
    node: str | None = None  # known once it has started
    call: Call | None = None
    is_fresh: bool = True
    is_excused: bool = False  # a failure to start would repeat one that was already counted
    last_needed: float = field(default_factory=time.monotonic)


class GpuPool:
    """Run calls, first come first served, on actors that are started as slots become available.

    It is not thread-safe. The driver's threads take turns, and any of them may call :meth:`update`.
    """

    def __init__(self) -> None:
        self._queue: list[Call] = []
        self._workers: list[_GpuActor] = []
        self._min_gpus = 0.0  # per worker, since memory has run out

    @property
    def pending(self) -> list[Any]:
        """References that give :meth:`update` something to do once they are ready."""
        return [worker.pending for worker in self._workers if worker.pending is not None]

    def submit(self, call: Call) -> None:
        """Queue a call for the next :meth:`update`."""
        self._queue.append(call)

    def prepare(self, reservation: Reservation, count: int, modules: Sequence[str]) -> None:
        """Start workers before their first calls, so that they import ``modules`` meanwhile."""
        for _ in range(min(count, MAX_STARTING)):
            self._start(reservation, modules)

    def cancel(self, call: Call) -> None:
        """Forget a call, and kill the worker that is running it."""
        if call in self._queue:
            self._queue.remove(call)
        for worker in [worker for worker in self._workers if worker.call is call]:
            self._stop(worker)

    def update(self) -> None:
        """Collect results, hand queued calls to idle workers, and start or stop workers."""
        if pending := self.pending:
            ready = set(ray.wait(pending, num_returns=len(pending), timeout=0)[0])
            for worker in [worker for worker in self._workers if worker.pending in ready]:
                self._collect(worker)
        self._apply_minimum()
        for worker in self._workers:
            if worker.pending is None and (call := self._take(worker.reservation)):
                worker.call = call
                worker.pending = worker.actor.execute.remote(call.id, *call.arguments)
        self._resize()

    def leaves_room(self, needed: Reservation, nodes: Mapping[str, Mapping[str, float]]) -> bool:
        """Tell whether a task can run beside the workers. The arguments are as in ``make_room``."""
        return not self._workers or any(
            _fits(needed, total, [w.reservation for w in self._workers if w.node == node])
            for node, total in nodes.items()
        )

    def make_room(self, needed: Reservation, nodes: Mapping[str, Mapping[str, float]]) -> None:
        """Stop idle workers if their reservations leave no node for a waiting task.

        Args:
            needed: The waiting task's reservation.
            nodes: The total resources of each live node, by its ID.
        """
        if self.leaves_room(needed, nodes):
            return
        suitable = [node for node, total in nodes.items() if _fits(needed, total, [])]
        wanted = {needed, *(call.reservation for call in self._queue)}
        for worker in self._workers[::-1]:  # newest first, or they would take the freed slots
            is_unused = worker.call is None and worker.reservation not in wanted
            if is_unused and worker.node in (None, *suitable):
                self._stop(worker)

    def close(self) -> None:
        """Kill all workers."""
        self._queue.clear()
        for worker in self._workers[::-1]:
            self._stop(worker)

    def _apply_minimum(self) -> None:
        """Raise the reservations that are too small, and stop the idle workers that have one."""
        for call in self._queue:
            if call.reservation.num_gpus < self._min_gpus:
                call.reservation = call.reservation._replace(num_gpus=self._min_gpus)
        for worker in self._workers[::-1]:
            if worker.call is None and worker.reservation.num_gpus < self._min_gpus:
                self._stop(worker)

    def _take(self, reservation: Reservation) -> Call | None:
        for index, call in enumerate(self._queue):
            if reservation.can_run(call.reservation):
                return self._queue.pop(index)
        return None

    def _collect(self, worker: _GpuActor) -> None:
        """Handle the end of a worker's start or call, and replace the worker if it failed."""
        reference = worker.pending
        call = worker.call
        worker.pending = None
        worker.call = None
        worker.last_needed = time.monotonic()
        try:
            outcome = ray.get(reference)
        except exceptions.RayError as error:
            self._stop(worker)
            self._forget_dead_nodes()
            if call and isinstance(error, exceptions.OutOfMemoryError) and self._thin_out(worker):
                self._repeat(call)
            elif call := call or self._blame_failed_start(worker):
                self._finish(call, reference, retry=isinstance(error, CRASHES))
            return
        if call is None:
            worker.node = outcome
            return
        if not outcome.is_healthy:
            self._stop(worker)
            if self._thin_out(worker):
                self._repeat(call)
                return
        # The models of earlier tasks may be the reason that the memory did not suffice.
        self._finish(call, reference, retry=not (outcome.is_healthy or worker.is_fresh))
        worker.is_fresh = False

    def _thin_out(self, worker: _GpuActor) -> bool:
        """Halve the workers per GPU if this one has shared its own, and return whether it has."""
        fraction = worker.reservation.num_gpus
        if fraction < 1:
            self._min_gpus = max(self._min_gpus, gpu_fraction(int(1 / fraction) // 2))
        return fraction < 1

    def _blame_failed_start(self, worker: _GpuActor) -> Call | None:
        """Return the waiting call that a failed start counts against, so that starts cannot loop.

        Starts that overlap count once. Ray keeps placing actors on a dead node until it misses
        its heartbeats, and they then fail together, which would use up all retries of one call.
        """
        if worker.is_excused:
            return None
        for other in self._workers:
            if other.node is None and other.reservation == worker.reservation:
                other.is_excused = True
        return self._take(worker.reservation)

    def _finish(self, call: Call, result: Any, *, retry: bool) -> None:
        if retry and call.retries < MAX_RETRIES:
            call.retries += 1
            self._repeat(call)
        else:
            call.result = result

    def _repeat(self, call: Call) -> None:
        call.id = uuid.uuid4().hex
        self._queue.insert(0, call)

    def _forget_dead_nodes(self) -> None:
        """Drop idle workers that died with their node, before each of them costs a retry."""
        nodes = live_nodes()
        self._workers = [w for w in self._workers if w.pending is not None or w.node in nodes]

    def _resize(self) -> None:
        """Request a worker for each queued call. Ray only starts those for which it has a slot."""
        now = time.monotonic()
        missing = Counter(call.reservation for call in self._queue)
        starting: Counter[Reservation] = Counter()
        for worker in list(self._workers):
            is_starting = worker.node is None
            starting[worker.reservation] += is_starting
            is_awaited = is_starting and starting[worker.reservation] <= missing[worker.reservation]
            limit = MAX_UNNEEDED_START_SECONDS if is_starting else MAX_IDLE_SECONDS
            if is_awaited or worker.call is not None:
                worker.last_needed = now
            elif now - worker.last_needed > limit:
                self._stop(worker)
        for reservation, count in missing.items():
            for _ in range(min(count, MAX_STARTING) - starting[reservation]):
                self._start(reservation)

    def _start(self, reservation: Reservation, modules: Sequence[str] = ()) -> None:
        actor = _ACTOR.options(**reservation._asdict()).remote()
        self._workers.append(_GpuActor(actor, reservation, actor.node.remote(*modules)))

    def _stop(self, worker: _GpuActor) -> None:
        self._workers.remove(worker)
        if ray.is_initialized():  # An abandoned iterator may outlive the connection.
            ray.kill(worker.actor)


_ACTOR: Any = ray.remote(GpuWorker)


def _fits(needed: Reservation, total: Mapping[str, float], held: list[Reservation]) -> bool:
    """Tell whether a node certainly has room. Another kind of worker may block a whole GPU."""
    gpus = sum(other.num_gpus if other == needed else math.ceil(other.num_gpus) for other in held)
    return (
        needed.num_cpus + sum(other.num_cpus for other in held) <= total.get("CPU", 0)
        and (not needed.num_gpus or needed.num_gpus + gpus <= total.get("GPU", 0))
        and needed.memory + sum(other.memory for other in held) <= total.get("memory", 0)
    )
