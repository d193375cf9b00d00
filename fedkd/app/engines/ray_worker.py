"""Execute a task in a Ray worker, on a copy of the driver's files if it is on another node."""

import io
import itertools
import os
import pickle
import platform
import secrets
import shutil
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import ray
from ray import cloudpickle, exceptions

from fedkd._utils.arrays import Float32Array
from fedkd._utils.compute_settings import current_runtime
from fedkd._utils.disk import (
    raise_if_disk_full,
)
from fedkd._utils.garbage_collection import tune_gc
from fedkd._utils.gpus import is_gpu_occupied, release_gpu
from fedkd._utils.heartbeat import ACTIVITY, INTERVAL_SECONDS, heartbeats
from fedkd._utils.locks import file_lock
from fedkd._utils.mapped_files import reduce_mapped
from fedkd._utils.offload import OFFLOAD, Embed
from fedkd._utils.plugins import load_plugins
from fedkd._utils.progress import disable_progress
from fedkd._utils.random_state import own_random_state
from fedkd._utils.remote_files import MIRROR, Mirror, publish, wait_for
from fedkd._utils.session import open_session
from fedkd.cache.keys import code_hash
from fedkd.cache.stages import CACHE_VARIABLE, USED_DEVICES
from fedkd.errors import EngineError, FedkdError
from fedkd.federation.tasks import Task

CRASHES = (
    exceptions.WorkerCrashedError,
    exceptions.RayActorError,
    exceptions.OutOfMemoryError,
    exceptions.NodeDiedError,
)
FIRST_POLL_SECONDS = 0.005
POLL_BACKOFF = 1.1  # Polling adds at most a tenth to the time of an embedding.


@dataclass(frozen=True)
class DriverInfo:
    """The driver's unique session name, node ID, service actor, source hash and directories."""

    session: str
    node: str
    service: Any
    code_hash: str
    working_dir: Path
    home: Path


class Payload(NamedTuple):
    """A task, the driver's cache setting, and whether the task may ask for embedding tasks."""

    task: Task[Any]
    cache: str
    offloads: bool = False


class Outcome(NamedTuple):
    """A task's node, its serialized result or user error, and whether its worker can go on.

    ``places`` has the (host, device) pairs on which it has computed.
    """

    node: str
    result: bytes | FedkdError
    is_healthy: bool = True
    places: tuple[tuple[str, str], ...] = ()


class _PathPickler(cloudpickle.Pickler):
    def reducer_override(self, value: object) -> Any:
        if not isinstance(value, Path):
            return super().reducer_override(value)  # type: ignore[no-untyped-call]  # untyped in Ray
        mirror = MIRROR.get()
        path = mirror.to_driver(value) if mirror else value
        return _load_path, (str(path),)


class _TaskPickler(_PathPickler):
    def reducer_override(self, value: object) -> Any:
        return reduce_mapped(value) or super().reducer_override(value)


def _load_path(path: str) -> Path:
    mirror = MIRROR.get()
    return mirror.to_local(Path(path)) if mirror else Path(path)


def serialize(value: object) -> bytes:
    """Pickle a value so that each ``Path`` in it points to the receiver's copy of the file."""
    buffer = io.BytesIO()
    _PathPickler(buffer).dump(value)  # type: ignore[no-untyped-call]  # untyped in Ray
    return buffer.getvalue()


def serialize_task(value: object) -> bytes:
    """Pickle like :func:`serialize`, but refer to memory-mapped datasets by their paths."""
    buffer = io.BytesIO()
    _TaskPickler(buffer).dump(value)  # type: ignore[no-untyped-call]  # untyped in Ray
    return buffer.getvalue()


class GpuWorker:
    """The Ray actor that runs the tasks of one GPU slot, one after another.

    Tasks share its imports and the caches of frozen models. Trainable models are built or loaded
    by each task, which also gets its own context variables and random state.
    """

    def node(self, *modules: str) -> str:
        """Import those of the modules that are installed, and return the ID of this node."""
        for name in modules:
            with suppress(ImportError):
                import_module(name)
        return str(ray.get_runtime_context().get_node_id())

    def execute(self, *arguments: Any) -> Outcome:
        """Call :func:`execute`, and then release the task's GPU memory."""
        is_shared = ray.get_runtime_context().get_assigned_resources().get("GPU", 1) < 1  # type: ignore[no-untyped-call]  # untyped in Ray
        if is_shared and is_gpu_occupied():  # The task would compute on the CPU.
            return Outcome(self.node(), b"", is_healthy=False)
        ACTIVITY.ran_out_of_memory = False
        try:
            outcome = execute(*arguments)
        except Exception as error:
            from fedkd.models.hardware import is_out_of_memory  # noqa: PLC0415  # imports PyTorch

            if is_shared and is_out_of_memory(error):
                return Outcome(self.node(), b"", is_healthy=False)
            raise
        return outcome._replace(is_healthy=release_gpu() and not ACTIVITY.ran_out_of_memory)


def execute(task_id: str, driver: DriverInfo, plugins: tuple[str, ...], payload: bytes) -> Outcome:
    """Run a serialized task in this process.

    Args:
        task_id: Identifies the task in its heartbeats.
        driver: The submitting process, which serves the task's files and receives its heartbeats.
        plugins: Plugin files to import before the task is unpickled.
        payload: The pickled :class:`Payload`.
    """
    tune_gc()
    ACTIVITY.devices.clear()
    if not ray.get_gpu_ids():  # Recent Ray lets such a task see the GPUs that others have reserved.
        os.environ.update(CUDA_VISIBLE_DEVICES="", HIP_VISIBLE_DEVICES="")
    offloaded: set[tuple[str, str]] = set()
    node = ray.get_runtime_context().get_node_id()
    try:
        _check_code(driver.code_hash)
        with _driver_files(driver, node), disable_progress(), open_session() as session:
            load_plugins(plugins)
            task, cache, offloads = pickle.loads(payload)
            session.classes.update(task.classes)
            embed_on_gpu = partial(_embed_on_gpu, driver, task_id, cache, offloaded)
            OFFLOAD.set(embed_on_gpu if offloads else None)
            os.environ[CACHE_VARIABLE] = cache if cache in ("", "off") else str(_load_path(cache))
            task.fetch_files()
            # As in a new process, a task without a seed must not repeat another one's numbers.
            with (
                own_random_state(secrets.randbits(63)),
                heartbeats(partial(driver.service.beat.remote, task_id, node)),
            ):
                result = task.run()
                with ACTIVITY.busy():
                    for path in task.writes:
                        publish(path)
            return Outcome(node, serialize(result), places=(*_own_places(), *sorted(offloaded)))
    except FedkdError as error:  # If raised, Ray would add a traceback to its message.
        raise_if_disk_full(error)  # Pickling drops the cause.
        return Outcome(node, error)


def _own_places() -> Iterator[tuple[str, str]]:
    """Yield this host with each device that the task has used, which a reservation cannot tell."""
    # Ray hides the other GPUs from a worker, so PyTorch would call each of them "cuda:0".
    cuda = "cuda:" + "+".join(map(str, ray.get_gpu_ids())) if ray.get_gpu_ids() else "cuda"
    for device in sorted(ACTIVITY.devices or {"cpu"}):
        yield platform.node(), device.replace("cuda", cuda, 1)


def _embed_on_gpu(
    driver: DriverInfo, task_id: str, cache: str, places: set[tuple[str, str]], embed: Embed
) -> Float32Array:
    """Have the driver run ``embed`` as a GPU task; see :mod:`~fedkd.app.engines.ray_embedding`."""
    from fedkd.models.hardware import num_threads  # noqa: PLC0415  # imports PyTorch

    runtime = current_runtime().model_copy(update={"threads": num_threads()})
    payload = serialize_task(Payload(Task(_with_devices, (embed,), runtime=runtime), cache))
    request = uuid.uuid4().hex
    wait_for(driver.service.put_request.remote(task_id, request, payload))
    outcome = _await_outcome(driver, request)
    if isinstance(outcome.result, FedkdError):
        raise outcome.result
    vectors, devices = pickle.loads(outcome.result)
    USED_DEVICES.get(set()).update(devices)
    places.update(outcome.places)
    return np.asarray(vectors)


def _with_devices(embed: Embed) -> tuple[Float32Array, set[str]]:
    USED_DEVICES.set(set())
    return embed(), USED_DEVICES.get()


def _await_outcome(driver: DriverInfo, request: str) -> Outcome:
    delay = FIRST_POLL_SECONDS
    references: list[Any] = []
    with ACTIVITY.busy():  # The driver watches the embedding task instead.
        while not references:
            time.sleep(delay)
            delay = min(POLL_BACKOFF * delay, INTERVAL_SECONDS)
            references = wait_for(driver.service.take_reply.remote(request))
    try:
        outcome: Outcome = wait_for(references[0])
    except CRASHES as error:
        raise EngineError(
            "The GPU worker of a frozen encoder died repeatedly, probably from a lack of memory.",
            code="worker_died",
            hint="Lower the model's `eval_batch_tokens` or `eval_batch_size`.",
        ) from error
    return outcome


def _check_code(expected: str) -> None:
    if code_hash() != expected:
        raise EngineError(
            "The Ray node $value runs a different version of fedkd than the driver.",
            value=platform.node(),
            code="version_mismatch",
            hint="Install the same fedkd on every node.",
        )


@contextmanager
def _driver_files(driver: DriverInfo, node: str) -> Iterator[None]:
    with ExitStack() as stack:
        if node == driver.node:
            os.chdir(driver.working_dir)
        else:
            for slot in itertools.count():  # Concurrent tasks only share read-only files.
                root = _scratch_dir(driver.session) / str(slot)
                with suppress(BlockingIOError):
                    stack.enter_context(file_lock(root.with_suffix(".lock"), timeout=0))
                    break
            mirror = Mirror(root, driver.service, driver.working_dir, driver.home)
            stack.callback(MIRROR.reset, MIRROR.set(mirror))
            stack.callback(mirror.drop_unused)
        yield


def _scratch_dir(session: str) -> Path:
    folder = Path(tempfile.gettempdir()).resolve() / f"fedkd-{session}"
    folder.mkdir(mode=0o700, exist_ok=True)
    return folder


def remove_scratch_dir(session: str) -> None:
    """Delete this node's copies of the driver's files."""
    shutil.rmtree(_scratch_dir(session), ignore_errors=True)
