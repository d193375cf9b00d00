"""Start a private Ray instance or connect to an existing cluster, and clean up afterward."""

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, chdir, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil
import ray

from fedkd._utils.files import BUNDLED_DIR
from fedkd._utils.processes import wait_or_kill
from fedkd._utils.resource_limits import granted_cores, memory_limit
from fedkd.app.engines.placement import address_error, cluster_address
from fedkd.app.engines.private_ray import private_ray
from fedkd.errors import EngineError

CONNECT_TIMEOUT = 30.0
EXIT_TIMEOUT = 5.0
_MAX_TEMP_DIR_LENGTH = 32  # Unix socket paths are limited to 107 bytes, and Ray adds many.
_APPLE_CHIP = re.compile(r"accelerator_type:M\d(-\w+)?")  # such as M3-Pro, but not NVIDIA's M60


@contextmanager
def connect(configured: str | None) -> Iterator[bool]:
    """Use the caller's Ray connection, the configured cluster, ``RAY_ADDRESS`` or a local Ray.

    Yields:
        Whether it has started a private instance on this machine.

    Raises:
        EngineError: If the cluster is unreachable, or no private instance can be started.
    """
    if ray.is_initialized():
        yield False
        return
    address = cluster_address(configured)
    parent = None if len(tempfile.gettempdir()) <= _MAX_TEMP_DIR_LENGTH else "/tmp"
    with ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory("", "fedkd-ray-", parent, True)
        folder = stack.enter_context(temporary)
        stack.enter_context(private_ray() if address is None else nullcontext())
        stack.enter_context(patch.dict(os.environ))  # Ray sets variables too.
        stack.callback(_shutdown, folder)
        options: dict[str, Any] = {"log_to_driver": False, "logging_level": "CRITICAL"}
        if address is None:
            os.environ.update(PYTHONPATH=_worker_import_path(), RAY_TMPDIR=folder)
            # At Ray's default priority, other programs on this machine would starve the workers.
            os.environ.setdefault("RAY_worker_niceness", "0")
            options |= {"include_dashboard": False, "_temp_dir": folder}
            # Ray ignores the CPU affinity, so under Slurm it would start workers for a whole node.
            options["num_cpus"] = granted_cores()
            # Ray would offer only part of what is free, and a task that asks for more would wait.
            options["_memory"] = int(memory_limit())
        else:
            _check_reachable(address, configured)
        # Ray puts the working directory first on the import path, where it could shadow fedkd.
        with chdir(folder), warnings.catch_warnings(action="ignore", category=FutureWarning):
            try:
                ray.init(address or "local", **options)
            except Exception as error:  # If a node starts too slowly, Ray raises this very class.
                if address is None:
                    raise _start_error(error) from error
                problem = f"Ray cannot connect to it ({error})"
                raise address_error(configured, problem, "not_ray") from error
        yield address is None


def _start_error(cause: Exception) -> EngineError:
    """Explain that the local instance did not start, without the logs that Ray appends."""
    reason = str(cause).partition("\n")[0].partition(". ")[0].rstrip(". ") or type(cause).__name__
    return EngineError(
        "Ray did not start on this machine: $value.",
        value=reason,
        code="ray_not_started",
        hint="A timeout usually means that the machine is busy or short of memory. Try again when "
        'it is less loaded, or run without Ray by setting `run.backend = "inline"`.',
    )


def _worker_import_path() -> str:
    """Return a ``PYTHONPATH`` on which local workers find the same modules as this process.

    A notebook finds its neighbors through the entry "" of ``sys.path``, which means the working
    directory. If that has changed since, the directories of those modules take its place. fedkd's
    own directory comes last, so that a checkout cannot hide a user's ``server.py``.
    """
    folders = [str(Path(entry).absolute()) for entry in sys.path]
    own = str(BUNDLED_DIR.parents[1])
    neighbors = []
    modules = dict(sys.modules) if "" in sys.path else {}
    for name, module in modules.items():
        file = Path(getattr(module, "__dict__", {}).get("__file__") or "")
        path = file.parent if file.stem == "__init__" else file.parent / file.stem
        if path.name == name and str(path.parent) not in (*folders, own):
            neighbors.append(str(path.parent))
    return os.pathsep.join(dict.fromkeys([*neighbors, *folders, own]))


def live_nodes() -> dict[str, dict[str, float]]:
    """Return the total resources of each live node, by its ID."""
    return {n["NodeID"]: n["Resources"] for n in ray.nodes() if n["Alive"]}  # type: ignore[no-untyped-call]  # untyped in Ray


def has_cuda(node: Mapping[str, float]) -> bool:
    """Tell whether a node has GPUs to reserve. Ray also lists Apple's, which all tasks share."""
    return "GPU" in node and not any(map(_APPLE_CHIP.fullmatch, node))


def _check_reachable(address: str, configured: str | None) -> None:
    """Fail fast, since ``ray.init`` would retry for minutes and cannot be interrupted."""
    host, _, port = address.rpartition(":")
    command = [sys.executable, "-m", "ray.scripts.scripts", "health-check", "--address", address]
    try:
        if address != "auto":
            socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT).close()
        subprocess.run(command, capture_output=True, timeout=CONNECT_TIMEOUT, check=True)
    except OSError as error:
        raise address_error(configured, f"it is unreachable ({error})", "unreachable") from error
    except subprocess.SubprocessError as error:
        raise address_error(configured, "no Ray cluster responds", "not_ray") from error


def _shutdown(folder: str) -> None:
    """Disconnect and stop the private instance in ``folder``, if any, despite a second Ctrl-C."""
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            previous = signal.signal(signal.SIGINT, signal.SIG_IGN)
            stack.callback(signal.signal, signal.SIGINT, previous)
        processes = []  # Listed first, since they cannot be identified once orphaned.
        for child in psutil.Process().children():
            with suppress(psutil.Error):
                if folder in " ".join(child.cmdline()):
                    processes += [child, *child.children(recursive=True)]
        ray.shutdown()
        wait_or_kill(processes, EXIT_TIMEOUT)
