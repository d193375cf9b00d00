"""The Ray engine: one Flower simulation whose grid is shared by all seeds.

Flower runs the ServerApp in an uninterruptible thread and restarts Ray for every run. The
simulation therefore runs in a background thread with a stub ServerApp that only exposes its grid.
The real ServerApp runs in the main thread, so Ctrl-C and exceptions work as usual.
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

from fedkd._flower.runtime import disable_telemetry
from fedkd._utils.files import read_json
from fedkd.cache.keys import code_hash
from fedkd.engines.inline import GridFactory, SimulationGrid, UserConfig
from fedkd.engines.placement import plan_placement
from fedkd.engines.ray_cluster import (
    Cluster,
    check_cluster,
    client_resources,
    ignore_interrupts,
    open_cluster,
)
from fedkd.engines.ray_worker import (
    CODE_MISMATCH_PREFIX,
    ROOT,
    DriverInfo,
    RayClientApp,
    code_location,
)
from fedkd.errors import EngineError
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
_CRASH_ERRORS = ("ActorDied", "ActorUnavailable", "OutOfMemory", "WorkerCrashed")
_RETRY_HINT = "Run the command again, or use --backend inline."


class RayGrid(SimulationGrid):
    """A wrapper for Flower's grid that raises instead of hanging if a Ray process dies."""

    def __init__(self, grid: Grid, check_running: Callable[[], None]) -> None:
        self._grid = grid
        self._check_running = check_running

    def get_node_ids(self) -> Iterable[int]:
        """Return the IDs of the client nodes that the simulation has created so far."""
        self._check_running()
        return self._grid.get_node_ids()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages to the simulated clients."""
        return self._grid.push_messages(messages)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Return the available replies. Raise :class:`EngineError` if Ray has failed."""
        self._check_running()
        replies = list(self._grid.pull_messages(message_ids))
        for reply in replies:
            if reply.has_error():
                _raise_if_fatal(reply.error.code, str(reply.error.reason))
        return replies

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages and return the replies.

        The timeout restarts with each reply, so waiting for a free actor does not count. At most
        256 messages are in flight, because Flower scans all of them for every node.
        """
        waiting = deque(messages)
        in_flight: set[str] = set()
        replies: list[Message] = []
        last_reply = time.monotonic()
        while waiting or in_flight:
            count = min(MAX_IN_FLIGHT - len(in_flight), len(waiting))
            in_flight.update(self.push_messages([waiting.popleft() for _ in range(count)]))
            arrived = list(self.pull_messages(in_flight))
            in_flight.difference_update(r.metadata.reply_to_message_id for r in arrived)
            replies += arrived
            now = time.monotonic()
            if arrived:
                last_reply = now
            elif timeout is not None and now - last_reply > timeout:
                break
            else:
                time.sleep(_POLL_SECONDS)
        return replies


@contextmanager
def open_ray(
    num_clients: int, resources: ResourcesConfig, client_app: ClientApp | None = None
) -> Iterator[GridFactory]:
    """Start the simulation and yield a factory for each seed's grid. Clean up Ray on exit."""
    slots = plan_placement("ray", num_clients, resources).concurrency
    disable_telemetry()
    origin = DriverInfo(code_location(), code_hash(), str(Path.cwd()))
    app = RayClientApp(origin, client_app, num_clients)
    with open_cluster(resources, slots) as cluster:
        if resources.address is not None:
            check_cluster(resources)
        with _simulation(cluster, app, num_clients, client_resources(resources)) as grid:

            def grid_for(folder: RunDirectory, config: UserConfig) -> Grid:
                app.config = dict(config)
                app.order = sort_clients_by_cost(folder)
                return grid

            yield grid_for


def sort_clients_by_cost(folder: RunDirectory) -> tuple[int, ...]:
    """Return client indices by descending training cost, so that slow clients start first."""
    clients = list(read_json(folder.manifest)["clients"].values())

    def cost(index: int) -> tuple[int, int]:
        kind = MODELS.find(clients[index]["teacher"])
        return 0 if kind is None else kind.relative_cost, int(clients[index]["num_samples"])

    return tuple(sorted(range(len(clients)), key=cost, reverse=True))


@contextmanager
def _simulation(
    cluster: Cluster, app: RayClientApp, num_clients: int, resources: dict[str, float]
) -> Iterator[RayGrid]:
    grids: Queue[Grid] = Queue()
    done = threading.Event()
    failures: list[BaseException] = []
    stub = ServerApp()

    @stub.main()
    def expose_grid(grid: Grid, context: Context) -> None:
        grids.put(grid)
        done.wait()

    def simulate() -> None:
        try:
            run_simulation(
                stub, app, num_clients, backend_config={"client_resources": dict(resources)}
            )
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=simulate, name="flower-simulation", daemon=True)

    def check_running() -> None:
        if not thread.is_alive():
            reason = str(failures[0].__cause__ or failures[0]) if failures else "no error reported"
            message = f"The Ray simulation stopped unexpectedly ({reason})."
            raise EngineError(message, code="ray_stopped", hint=_RETRY_HINT)

    thread.start()
    try:
        yield RayGrid(_wait_for_grid(grids, check_running), check_running)
    finally:
        with ignore_interrupts():
            cluster.track_processes()
            done.set()
            thread.join(IDLE_SECONDS)
            if thread.is_alive():
                cluster.stop_clients()
                thread.join(SHUTDOWN_TIMEOUT)


def _wait_for_grid(grids: Queue[Grid], check_running: Callable[[], None]) -> Grid:
    deadline = time.monotonic() + STARTUP_TIMEOUT
    while time.monotonic() < deadline:
        try:
            return grids.get(timeout=0.2)
        except Empty:
            check_running()
    raise EngineError("Ray did not start in time.", code="ray_timeout", hint=_RETRY_HINT)


def _raise_if_fatal(code: int, reason: str) -> None:
    if CODE_MISMATCH_PREFIX in reason:
        other = reason.rpartition(CODE_MISMATCH_PREFIX)[2].split()[0].strip("'>")
        message = f"A Ray actor loaded fedkd from {other}, which differs from the code in {ROOT}."
        raise EngineError(message, code="version_mismatch", hint="Install the same fedkd on both.")
    if code not in (_RAY_FAILED, _APP_NOT_FOUND):
        return
    if any(name in reason for name in _CRASH_ERRORS):
        raise EngineError(
            "A client process died, possibly because it ran out of memory.",
            code="worker_died",
            hint="Raise `run.resources.memory_gb` or `num_cpus` to run fewer clients at once, "
            "then run the command again to resume.",
        )
    message = "Ray could not run the ClientApp: $value."
    raise EngineError(message, value=reason.strip()[-300:], code="ray_failed", hint=_RETRY_HINT)
