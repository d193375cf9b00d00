"""Start a private Ray instance or connect to an existing cluster, and clean up afterward."""

from __future__ import annotations

import gc
import logging
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import warnings
from collections.abc import Iterator
from contextlib import chdir, contextmanager, redirect_stdout, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import ray
from ray.actor import ActorHandle
from ray.exceptions import RayError

from fedkd._utils.processes import wait_or_kill
from fedkd.engines.ray_worker import ROOT
from fedkd.errors import EngineError, ScenarioError
from fedkd.scenario.config import ResourcesConfig

import psutil  # isort: skip  # Importing Ray puts its vendored copy on the path.

CONNECT_TIMEOUT = 5.0
CLUSTER_TIMEOUT = 12.0
EXIT_TIMEOUT = 5.0
_MAX_TEMP_DIR_LENGTH = 32  # Unix socket paths are limited to 107 bytes, and Ray adds many.
_GB = 1e9
_CLIENT_ACTOR = "ClientAppActor"
_ENVIRONMENT = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ADDRESS": "local",
    # Hide the GPUs from clients that have not reserved one.
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "1",
}


@dataclass
class Cluster:
    """A connection to Ray.

    Attributes:
        folder: Directory for temporary files.
        is_private: Whether this process started the Ray instance.
        processes: Ray processes to terminate at shutdown.
    """

    folder: Path
    is_private: bool
    processes: list[psutil.Process] = field(default_factory=list)

    def stop_clients(self) -> None:
        """Kill the client actors, since disconnecting would wait for them to finish."""
        if not self.is_private:
            _kill_actors()
            return
        for process in self._ray_processes():
            with suppress(psutil.Error):
                if _CLIENT_ACTOR in "".join(process.cmdline()[:1]):
                    process.kill()

    def track_processes(self) -> None:
        """Record the Ray processes now, since they cannot be identified once orphaned."""
        self.processes = list({*self.processes, *self._ray_processes()})

    def _ray_processes(self) -> list[psutil.Process]:
        processes = []
        for child in psutil.Process().children():
            with suppress(psutil.NoSuchProcess):
                if any(str(self.folder) in argument for argument in child.cmdline()):
                    processes += [child, *child.children(recursive=True)]
        return processes if self.is_private else []


@contextmanager
def open_cluster(resources: ResourcesConfig, slots: int | None) -> Iterator[Cluster]:
    """Start Ray for ``slots`` concurrent clients, or connect to ``resources.address``."""
    temp_dir = None if len(tempfile.gettempdir()) <= _MAX_TEMP_DIR_LENGTH else "/tmp"
    folder = Path(tempfile.mkdtemp(prefix="fedkd-ray-", dir=temp_dir))
    saved_environment = dict(os.environ)
    cluster = Cluster(folder, is_private=resources.address is None)
    try:
        os.environ.update(_ENVIRONMENT, RAY_TMPDIR=str(folder), FLWR_HOME=str(folder / "flwr"))
        with _quiet_logs():
            if resources.address is None:
                _start(folder, slots or 1, resources)
            else:
                _connect(folder, resources.address)
            cluster.track_processes()
            yield cluster
    finally:
        with ignore_interrupts():
            cluster.track_processes()
            ray.shutdown()
            wait_or_kill(cluster.processes, EXIT_TIMEOUT)
            shutil.rmtree(folder, ignore_errors=True)
            os.environ.clear()
            os.environ.update(saved_environment)


def client_resources(resources: ResourcesConfig) -> dict[str, float]:
    """Return the Ray resources per client actor. On local Ray, each counts as one CPU."""
    if resources.address is None:
        return {"num_cpus": 1, "num_gpus": resources.num_gpus}
    amounts: dict[str, float] = {"num_cpus": resources.num_cpus, "num_gpus": resources.num_gpus}
    if resources.memory_gb is not None:
        amounts["memory"] = int(resources.memory_gb * _GB)
    return amounts


def check_cluster(resources: ResourcesConfig) -> None:
    """Raise :class:`ScenarioError` if no node fits a client, or if memory is the bottleneck.

    Flower sizes its actor pool by CPUs and GPUs only, so actors without memory would never start.
    """
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]  # type: ignore[no-untyped-call]
    demands = {
        "CPU": resources.num_cpus,
        "GPU": resources.num_gpus,
        "memory": (resources.memory_gb or 0) * _GB,
    }
    keys = {"CPU": "num_cpus", "GPU": "num_gpus", "memory": "memory_gb"}
    for name, amount in demands.items():
        capacity = max((node.get(name, 0.0) for node in nodes), default=0.0)
        if amount > capacity:
            available = capacity / _GB if name == "memory" else capacity
            raise ScenarioError(
                f"$key is $value, but the largest node of the Ray cluster has {available:g}.",
                key=f"run.resources.{keys[name]}",
                value=getattr(resources, keys[name]),
                hint=f"Set it to at most {available:g}.",
            )
    for node in nodes:
        slots = min(node.get(n, 0.0) // demands[n] for n in ("CPU", "GPU") if demands[n])
        if resources.memory_gb and slots * demands["memory"] > node.get("memory", 0.0):
            raise ScenarioError(
                f"$key is $value, too much for a node that would run {slots:g} clients at once.",
                key="run.resources.memory_gb",
                value=resources.memory_gb,
                hint="Raise `run.resources.num_cpus` so that fewer clients share a node.",
            )


@contextmanager
def ignore_interrupts() -> Iterator[None]:
    """Ignore Ctrl-C and discard standard output, so that Ray shuts down fully and quietly."""
    main = threading.current_thread() is threading.main_thread()
    previous = signal.signal(signal.SIGINT, signal.SIG_IGN) if main else None
    try:
        with Path(os.devnull).open("w") as devnull, redirect_stdout(devnull):
            yield
    finally:
        if main:
            signal.signal(signal.SIGINT, previous)


def _kill_actors() -> None:
    # Flower does not expose its actor handles.
    handles = [item for item in gc.get_objects() if type(item) is ActorHandle]
    for handle in handles:
        if _CLIENT_ACTOR in repr(handle) and ray.is_initialized():
            with suppress(RayError, ValueError):
                ray.kill(handle)


def _start(folder: Path, slots: int, resources: ResourcesConfig) -> None:
    os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), *filter(None, sys.path)])
    num_gpus = None if resources.num_gpus else 0  # None lets Ray detect them.
    _init(folder, address="local", num_cpus=slots, num_gpus=num_gpus, _temp_dir=str(folder))


def _connect(folder: Path, address: str) -> None:
    _check_address(address)
    path = os.pathsep.join([str(ROOT), *filter(None, sys.path)])
    try:
        _init(folder, address=address, runtime_env={"env_vars": {"PYTHONPATH": path}})
    except (RuntimeError, ValueError, ConnectionError) as error:
        raise _address_error(address, f"Ray cannot connect to it ({error})", "not_ray") from error


def _check_address(address: str) -> None:
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or "/" in address:
        raise _address_error(address, "it must have the form HOST:PORT", "invalid_address")
    try:
        socket.create_connection((host, int(port)), timeout=CONNECT_TIMEOUT).close()
    except OSError as error:
        raise _address_error(address, f"it is unreachable ({error})", "unreachable") from error
    # ray.init would retry for minutes and cannot be interrupted.
    command = [sys.executable, "-m", "ray.scripts.scripts", "health-check", "--address", address]
    try:
        subprocess.run(command, capture_output=True, timeout=CLUSTER_TIMEOUT, check=True)
    except subprocess.SubprocessError as error:
        raise _address_error(address, "no Ray cluster responds there", "not_ray") from error


def _address_error(address: str, problem: str, code: str) -> EngineError:
    message = f"$key is $value, but {problem}."
    hint = "Use the address printed by `ray start --head`, or remove the key to run Ray locally."
    return EngineError(message, key="run.resources.address", value=address, code=code, hint=hint)


def _init(folder: Path, **arguments: Any) -> None:
    # Ray puts the working directory first on the actors' import path, which could shadow fedkd.
    empty_dir = folder / "empty"
    empty_dir.mkdir()
    quiet: dict[str, Any] = {"log_to_driver": False, "logging_level": "CRITICAL"}
    with chdir(empty_dir), warnings.catch_warnings(action="ignore", category=FutureWarning):
        ray.init(include_dashboard=False, **quiet, **arguments)


@contextmanager
def _quiet_logs() -> Iterator[None]:
    # Failures are raised as errors, so tracebacks logged by Flower and Ray are redundant.
    loggers = [logging.getLogger(name) for name in ("flwr", "ray")]
    levels = [logger.level for logger in loggers]
    for logger in loggers:
        logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        for logger, level in zip(loggers, levels, strict=True):
            logger.setLevel(level)
