"""The Ray engine: Flower's Simulation Engine, lent to the ServerApp of each seed.

Flower runs the ServerApp in a thread that nobody can interrupt, and Ray only once a run. So the
simulation has a thread of its own, its ServerApp does nothing but lend the grid, and the
scenario's ServerApp runs in the main thread, as on the inline engine: Ctrl-C reaches it, an error
ends it, and one Ray serves all seeds.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from queue import Empty, Queue

from flwr.app import Context, Message
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.simulation import run_simulation

from fedkd._flower.runtime import Run, disable_telemetry
from fedkd._utils.files import read_json
from fedkd.engines.apps import code_hash
from fedkd.engines.inline import GridFactory, SimulationGrid, UserConfig
from fedkd.engines.placement import plan_placement
from fedkd.engines.ray_cluster import (
    Cluster,
    check_cluster,
    client_resources,
    defer_interrupts,
    open_cluster,
)
from fedkd.engines.ray_worker import (
    CODE_MISMATCH_PREFIX,
    ROOT,
    Assignment,
    DriverInfo,
    RayClientApp,
    code_location,
)
from fedkd.errors import EngineError, expected
from fedkd.models import MODELS
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import ResourcesConfig

MAX_IN_FLIGHT = 256
STARTUP_TIMEOUT = 60.0
IDLE_SECONDS = 4.0
SHUTDOWN_TIMEOUT = 20.0
_POLL_SECONDS = 0.05
_RAY_FAILED = 0
_APP_NOT_FOUND = 1
_DEATHS = ("ActorDied", "ActorUnavailable", "OutOfMemory", "WorkerCrashed")


class RayGrid(SimulationGrid):
    """Flower's grid, which stops where a process of Ray has died instead of asking it for ever.

    ``running`` raises where the simulation is gone.
    """

    def __init__(self, grid: Grid, check_running: Callable[[], None]) -> None:
        self._grid = grid
        self._running = check_running

    def set_run(self, run: Run) -> None:
        """Set the run this grid belongs to."""
        self._grid.set_run(run)

    @property
    def run(self) -> Run:
        """Return the run this grid belongs to."""
        return self._grid.run

    def get_node_ids(self) -> Iterable[int]:
        """Return the nodes, one a client, as soon as the simulation has made them."""
        self._running()
        return self._grid.get_node_ids()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Hand the messages to the simulation."""
        return self._grid.push_messages(messages)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Return the replies so far; raises :class:`EngineError` where Ray failed."""
        self._running()
        replies = list(self._grid.pull_messages(message_ids))
        for reply in replies:
            if reply.has_error():
                _raise_if_fatal(reply.error.code, str(reply.error.reason))
        return replies

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send the messages and return the replies.

        It gives up when no reply has come for ``timeout`` seconds, so a request's time does not
        count while it waits for a free actor. No more than 256 messages are under way at once,
        because Flower searches all of them for every node.
        """
        waiting = deque(messages)
        under_way: set[str] = set()
        replies: list[Message] = []
        last = time.monotonic()
        while waiting or under_way:
            count = min(MAX_IN_FLIGHT - len(under_way), len(waiting))
            under_way.update(self.push_messages([waiting.popleft() for _ in range(count)]))
            arrived = list(self.pull_messages(under_way))
            under_way.difference_update(r.metadata.reply_to_message_id for r in arrived)
            replies += arrived
            now = time.monotonic()
            if arrived:
                last = now
            elif timeout is not None and now - last > timeout:
                break
            else:
                time.sleep(_POLL_SECONDS)
        return replies


@contextmanager
def open_ray(
    num_clients: int, resources: ResourcesConfig, client_app: ClientApp | None = None
) -> Iterator[GridFactory]:
    """Start the simulation; what it yields returns the grid for a seed's run folder.

    ``client_app`` stands in for the clients' app (for tests). At the end no process is left,
    whatever ended it.
    """
    slots = plan_placement("ray", num_clients, resources).concurrency
    disable_telemetry()
    origin = DriverInfo(code_location(), code_hash(), str(Path.cwd()))
    assignment = Assignment(order=tuple(range(num_clients)))
    app = RayClientApp(origin, client_app, assignment)
    with open_cluster(resources, slots) as cluster:
        if resources.address is not None:
            check_cluster(resources)
        with _simulation(cluster, app, num_clients, client_resources(resources)) as grid:

            def grid_for(folder: RunDirectory, config: UserConfig) -> Grid:
                assignment.config = dict(config)
                assignment.order = sort_clients_by_cost(folder)
                return grid

            yield grid_for


def sort_clients_by_cost(folder: RunDirectory) -> tuple[int, ...]:
    """Return the clients by the cost of their teachers, the dearest first.

    Flower serves its nodes in order, so the last actor to finish is not left with a large client.
    """
    clients = list(read_json(folder.manifest)["clients"].values())

    def cost(index: int) -> tuple[int, int]:
        kind = MODELS.find(clients[index]["teacher"])
        return 0 if kind is None else kind.relative_cost, int(clients[index]["num_samples"])

    return tuple(sorted(range(len(clients)), key=cost, reverse=True))


@contextmanager
def _simulation(
    cluster: Cluster, app: RayClientApp, num_clients: int, resources: dict[str, float]
) -> Iterator[RayGrid]:
    lent: Queue[Grid] = Queue()
    done = threading.Event()
    failures: list[BaseException] = []
    lender = ServerApp()

    @lender.main()
    def lend(grid: Grid, context: Context) -> None:
        lent.put(grid)
        done.wait()

    def simulate() -> None:
        try:
            run_simulation(
                lender, app, num_clients, backend_config={"client_resources": dict(resources)}
            )
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=simulate, name="flower-simulation", daemon=True)

    def running() -> None:
        if not thread.is_alive():
            reason = str(failures[0].__cause__ or failures[0]) if failures else "it ended"
            raise EngineError(
                expected("Ray", reason, "go on", "the same command again, or backend = 'inline'")
            )

    thread.start()
    try:
        yield RayGrid(_wait_for(lent, running), running)
    finally:
        with defer_interrupts():
            cluster.track_processes()
            done.set()
            thread.join(IDLE_SECONDS)
            if thread.is_alive():
                cluster.stop_clients()
                thread.join(SHUTDOWN_TIMEOUT)


def _wait_for(lent: Queue[Grid], running: Callable[[], None]) -> Grid:
    end = time.monotonic() + STARTUP_TIMEOUT
    while time.monotonic() < end:
        try:
            return lent.get(timeout=0.2)
        except Empty:
            running()
    raise EngineError(expected("Ray", "no answer", "start", "backend = 'inline'"))


def _raise_if_fatal(code: int, reason: str) -> None:
    if CODE_MISMATCH_PREFIX in reason:
        other = reason.rpartition(CODE_MISMATCH_PREFIX)[2].split()[0].strip("'>")
        raise EngineError(
            expected("fedkd of an actor", other, f"be that of {ROOT}", "the same version on both")
        )
    if code not in (_RAY_FAILED, _APP_NOT_FOUND):
        return
    if any(name in reason for name in _DEATHS):
        raise EngineError(
            "Expected the process of a client to live, but it died (often for want of memory). "
            "Try fewer clients at once, by a larger run.resources.memory_gb or cpus; "
            "the same command goes on from here."
        )
    raise EngineError(
        expected("Ray", reason.strip()[-300:], "run the client's app", "backend = 'inline'")
    )
