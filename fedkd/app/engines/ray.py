"""The Ray engine: client requests, students and baselines run as stateless Ray tasks.

Those that use a GPU run in the long-lived workers of :mod:`~fedkd.app.engines.ray_gpus`. The others
can send their frozen encoder's inputs there, through :mod:`~fedkd.app.engines.ray_embedding`.
"""

import logging
import os
import pickle
import time
import uuid
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import ray
from ray import exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from fedkd._utils.gpus import free_gpu_memory, gpu_names
from fedkd._utils.heartbeat import INTERVAL_SECONDS
from fedkd._utils.host_process import own_process
from fedkd._utils.json_lines import append_jsonl
from fedkd._utils.progress import log_status
from fedkd._utils.remote_files import DriverService
from fedkd.app.engines import ray_worker
from fedkd.app.engines.gpu_sharing import largest_model_bytes, models_per_gpu, slow_imports
from fedkd.app.engines.machine import uses_device
from fedkd.app.engines.placement import (
    Demand,
    embedding_request,
    find_shortage,
    ray_request,
    relative_cost,
)
from fedkd.app.engines.ray_cluster import connect, has_cuda, live_nodes
from fedkd.app.engines.ray_embedding import EmbeddingRelay
from fedkd.app.engines.ray_gpus import MAX_RETRIES, Call, GpuPool, Reservation
from fedkd.app.engines.turns import TurnTakingEngine
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.app.scenario.execution import ExecutionConfig
from fedkd.cache.keys import code_hash
from fedkd.cache.stages import CACHE_VARIABLE
from fedkd.errors import EngineError
from fedkd.federation.tasks import ENGINE, GRACE_SECONDS, Task, use_engine

logger = logging.getLogger(__name__)

MAX_IN_FLIGHT = 512  # tasks per row
_JOB_DIR = "working_dir_files"  # where Ray unpacks the working directory of a job


@dataclass(eq=False)
class _Submitted:
    index: int
    task: Task[Any]
    call: Call
    is_pooled: bool
    last_feasible: float = field(default_factory=time.monotonic)


@dataclass(frozen=True)
class RayEngine(TurnTakingEngine):
    """Submit tasks to Ray and monitor their heartbeats. Create it with :func:`open_ray`."""

    config: ExecutionConfig
    plugins: tuple[str, ...]
    driver: ray_worker.DriverInfo
    is_private: bool
    has_gpus: bool
    pool: GpuPool
    relay: EmbeddingRelay
    per_gpu: int = 1
    key_holders: dict[Hashable, _Submitted] = field(default_factory=dict)
    used_nodes: set[str] = field(default_factory=set)
    logged_places: set[Hashable] = field(default_factory=set)

    def run[Result](self, tasks: Iterable[Task[Result]]) -> Iterator[Result]:
        """Run tasks, the most expensive models first, and yield their results in order."""
        queue = sorted(enumerate(tasks), key=lambda item: (relative_cost(item[1].model), -item[0]))
        running: list[_Submitted] = []
        results: dict[int, Any] = {}
        next_index = 0
        last_check = time.monotonic()
        try:
            while queue or running:
                self._submit(queue, running)
                # The thread that submitted a blocking task may have failed, or may wait for this
                # one. Watch the task itself, instead of relying on that thread to release its key.
                blocking = [self.key_holders[t.key] for _, t in queue if t.key in self.key_holders]
                for item in self._wait([*running, *blocking]):
                    self._release(item)
                    if item in running:
                        running.remove(item)
                        results[item.index] = self._result(item.call.result, item.task)
                if time.monotonic() - last_check > INTERVAL_SECONDS:
                    for item in list(self._find_stalled(running)):
                        running.remove(item)
                        self._cancel(item)
                        results[item.index] = None
                    last_check = time.monotonic()
                while next_index in results:
                    yield results.pop(next_index)
                    next_index += 1
        finally:
            for item in running:
                self._cancel(item)

    def start_gpu_workers(self, scenario: AnyScenario) -> None:
        """Let the clients' GPU workers import their libraries while the driver reads the data."""
        if isinstance(scenario, Scenario) and (modules := slow_imports(scenario)):
            model = scenario.plan.teacher.settings
            reservation = self._reserve(Task(int, (), role="teacher", model=model))
            if reservation.num_gpus and self.config.device != "cpu":
                self.pool.prepare(reservation, scenario.clients.count, modules)

    def pause(self) -> None:
        """Let the other threads run for a moment, and serve the tasks that wait for the driver."""
        self._wait([])

    def _wait(self, running: list[_Submitted]) -> list[_Submitted]:
        """Let other threads run until there is news, and return the tasks that have ended."""
        self.relay.update()
        references = list({item.call.result for item in running} - {None})
        references += self.pool.pending + self.relay.pending
        with self.waiting():
            if running and references:
                ray.wait(references, timeout=INTERVAL_SECONDS)
            else:  # Ray cannot tell when a file lock becomes free.
                time.sleep(0.2)
        self.relay.update()
        items = {item.call.result: item for item in running if item.call.result is not None}
        return [items[ref] for ref in ray.wait(list(items), num_returns=len(items), timeout=0)[0]]

    def _submit(self, queue: list[tuple[int, Task[Any]]], running: list[_Submitted]) -> None:
        blocked = []
        while queue and len(running) < MAX_IN_FLIGHT:
            index, task = queue.pop()
            if task.key in self.key_holders:
                blocked.append((index, task))
                continue
            running.append(self._start(index, task))
            if task.key is not None:
                self.key_holders[task.key] = running[-1]
        queue.extend(reversed(blocked))

    def _request(
        self, task: Task[Any], resolve: Callable[..., dict[str, Demand]] = ray_request
    ) -> dict[str, Demand]:
        options = {"has_gpus": self.has_gpus, "uses_gpu": task.uses_gpu, "per_gpu": self.per_gpu}
        return resolve(self.config, task.role, task.model, **options)

    def _reserve(self, task: Task[Any]) -> Reservation:
        cpus, gpus, memory = (demand.amount for demand in self._request(task).values())
        return Reservation(cpus, gpus, int(memory))

    def _start(self, index: int, task: Task[Any]) -> _Submitted:
        reservation = self._reserve(task)
        if not (task.uses_gpu or self.pool.leaves_room(reservation, live_nodes())):
            # GPU workers hold all cores. Using one is far cheaper than restarting it in each round.
            return self._start(index, replace(task, uses_gpu=True))
        embedding = self._request(task, embedding_request)
        payload = ray_worker.Payload(
            replace(task, runtime=self.config),
            os.environ.get(CACHE_VARIABLE, ""),
            offloads=bool(embedding),
        )
        shared = (self.driver, self.plugins)
        arguments = (*shared, ray_worker.serialize_task(payload))
        call = Call(reservation, arguments)
        if embedding:
            self.relay.register(call.id, Call(Reservation(0, embedding["GPU"].amount, 0), shared))
        is_pooled = bool(reservation.num_gpus) and self.config.device != "cpu"
        if is_pooled:
            self.pool.submit(call)
        else:
            call.result = _remote_function(call.reservation).remote(call.id, *arguments)
            call.arguments = ()  # Ray keeps its own copy.
        return _Submitted(index, task, call, is_pooled)

    def _release(self, item: _Submitted) -> None:
        self.relay.forget(item.call.id)
        if self.key_holders.get(item.task.key) is item:
            del self.key_holders[item.task.key]

    def _cancel(self, item: _Submitted) -> None:
        if item.is_pooled:
            self.pool.cancel(item.call)
        elif ray.is_initialized():  # An abandoned iterator may outlive the connection.
            ray.cancel(item.call.result, force=True)
        self._release(item)

    def _result(self, ref: Any, task: Task[Any]) -> Any:
        try:
            outcome = ray.get(ref)
        except exceptions.RayError as error:
            missing_module = "ModuleNotFoundError" in str(error)
            if isinstance(error, ray_worker.CRASHES) and not missing_module:
                request = self._request(task)
                raise EngineError(
                    f"The worker for {task.name} died repeatedly, probably from a lack of memory.",
                    key=request["memory"].key,
                    code="worker_died",
                    hint=f"Raise `{request['memory'].key}` or lower `{task.role}.batch_size`, then "
                    "run the command again to resume.",
                ) from error
            if isinstance(error, exceptions.RayTaskError) and not missing_module:
                raise error.cause from error
            raise EngineError(
                f"Ray could not run {task.name}: {str(error).strip()[-300:]}",
                code="ray_failed",
                hint="Check `ray status`, and that every node has fedkd and your packages.",
            ) from error
        self.used_nodes.add(outcome.node)
        if isinstance(outcome.result, Exception):
            raise outcome.result
        self._log_places(task, outcome.places)
        return pickle.loads(outcome.result)

    def _log_places(self, task: Task[Any], places: Iterable[tuple[str, str]]) -> None:
        """Note each host and device of a client once, however many rounds it computes there."""
        if task.client is None:
            return
        client, log = task.client
        for host, device in places:
            if (log, client, host, device) not in self.logged_places:
                self.logged_places.add((log, client, host, device))
                append_jsonl(log, {"client": client, "host": host, "device": device})

    def _find_stalled(self, running: list[_Submitted]) -> Iterator[_Submitted]:
        """Show the progress of running tasks, and yield those that have exceeded their timeout."""
        nodes = live_nodes()
        calls = [self.relay.awaited_by(item.call.id) or item.call for item in running]
        beats = ray.get(self.driver.service.heartbeats.remote([call.id for call in calls]))
        waiting = set()
        for item, call in zip(running, calls, strict=True):
            node, progress, idle, arrival = beats.get(call.id, ("", "", 0.0, 0.0))
            if node not in nodes:  # Queued, or being rescheduled after its node died.
                self._check_feasible(item, nodes.values())
                waiting.add(call.reservation)
                continue
            item.last_feasible = time.monotonic()
            log_status(item.task.name, progress)
            if max(idle, time.monotonic() - arrival - GRACE_SECONDS) > item.task.timeout:
                yield item
        for reservation in waiting:
            self.pool.make_room(reservation, nodes)

    def _check_feasible(self, item: _Submitted, nodes: Iterable[dict[str, float]]) -> None:
        """Give the autoscaler ``run.timeout`` seconds to add a node that fits a pending task."""
        resolve = embedding_request if self.relay.awaited_by(item.call.id) else ray_request
        shortage = find_shortage(self._request(item.task, resolve), nodes)
        if shortage is None:
            item.last_feasible = time.monotonic()
            return
        log_status("Ray", f"waiting for a node with {shortage.key} = {shortage.value}")
        if time.monotonic() - item.last_feasible > self.config.timeout:
            raise EngineError(
                f"$key is $value, but no such Ray node joined within {self.config.timeout:g} s.",
                key=shortage.key,
                value=shortage.value,
                hint="Change it, add a node, or raise `run.timeout` to wait for autoscaling.",
            )


@contextmanager
def open_ray(
    config: ExecutionConfig,
    plugins: tuple[str, ...] = (),
    find_gpus: Callable[[], Sequence[str]] = gpu_names,
    scenario: AnyScenario | None = None,
) -> Iterator[None]:
    """Run the tasks of the enclosed block on Ray. Nested blocks share one connection.

    Args:
        config: The scenario's ``[run]`` table.
        plugins: The plugin files that workers must import.
        find_gpus: Returns this machine's GPUs that the tasks can use. A private instance asks it,
            since Ray also counts those that PyTorch cannot use, for which tasks would queue.
        scenario: Its models decide how many share a GPU. Without one, none do by default.
    """

    def has_gpus(*, is_private: bool) -> bool:
        return any(map(has_cuda, live_nodes().values())) and (not is_private or bool(find_gpus()))

    def share_gpus(engine: RayEngine) -> RayEngine:
        if scenario is None or not (engine.has_gpus and uses_device(scenario)):
            return engine
        size = None if config.device == "cpu" else largest_model_bytes(scenario)
        free = 0 if size is None else _free_gpu_memory(is_private=engine.is_private)
        return replace(engine, per_gpu=models_per_gpu(size, free))

    outer = ENGINE.get()
    if isinstance(outer, RayEngine):
        inner_has_gpus = has_gpus(is_private=True) if outer.is_private else outer.has_gpus
        inner = replace(outer, config=config, plugins=plugins, has_gpus=inner_has_gpus)
        with use_engine(share_gpus(inner)):
            yield
        return
    if _JOB_DIR in Path(config.output_dir).resolve().parts:
        logger.warning(
            "The results are in the Ray job's working directory, which Ray deletes. Set "
            "`run.output_dir` to an absolute path to keep them."
        )
    # The threads inherit the process. One that took it alone could block the others between turns.
    with own_process(), connect(config.resources.address) as is_private:
        node = ray.get_runtime_context().get_node_id()
        session = uuid.uuid4().hex
        service = _on_node(DriverService, node, max_concurrency=64).remote()
        driver = ray_worker.DriverInfo(session, node, service, code_hash(), Path.cwd(), Path.home())
        pool = GpuPool()
        relay = EmbeddingRelay(service, pool)
        engine = RayEngine(
            config, plugins, driver, is_private, has_gpus(is_private=is_private), pool, relay
        )
        try:
            engine = share_gpus(engine)
            if scenario is not None and is_private:  # A cluster's autoscaler would add nodes.
                engine.start_gpu_workers(scenario)
            with engine.activate():
                yield
        finally:
            engine.pool.close()
            ray.kill(service)
            others = engine.used_nodes.intersection(live_nodes()) - {node}
            refs = [_on_node(ray_worker.remove_scratch_dir, n).remote(session) for n in others]
            ray.wait(refs, num_returns=len(refs), timeout=GRACE_SECONDS)


def _free_gpu_memory(*, is_private: bool) -> int:
    """Return the least free memory of any GPU node, or 0 if one does not tell."""
    if is_private:
        return free_gpu_memory()
    nodes = [node for node, resources in live_nodes().items() if has_cuda(resources)]
    # A process that has started CUDA keeps memory, so it ends after the call.
    ask = ray.remote(num_cpus=0, max_calls=1)(free_gpu_memory)
    strategies = (NodeAffinitySchedulingStrategy(node, soft=False) for node in nodes)
    answers = [ask.options(scheduling_strategy=strategy).remote() for strategy in strategies]
    with suppress(exceptions.RayError):
        return int(min(ray.get(answers, timeout=GRACE_SECONDS), default=0))
    return 0


@cache
def _remote_function(reservation: Reservation) -> Any:
    options: dict[str, Any] = {"max_calls": 0, "max_retries": MAX_RETRIES, **reservation._asdict()}
    return ray.remote(**options)(ray_worker.execute)


def _on_node(target: Any, node: str, **options: Any) -> Any:
    strategy = NodeAffinitySchedulingStrategy(node, soft=False)
    return ray.remote(target).options(num_cpus=0, scheduling_strategy=strategy, **options)
