"""Plan the concurrency and device placement of simulated clients."""

from __future__ import annotations

import math
import os
from dataclasses import dataclass
from pathlib import Path

import joblib  # type: ignore[import-untyped]
import torch

from fedkd.errors import ScenarioError
from fedkd.scenario.config import Backend, ResourcesConfig

_GB = 1e9
_EPSILON = 1e-9
_GPU_DRIVERS = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")  # NVIDIA, AMD, WSL


@dataclass(frozen=True)
class MachineResources:
    """A machine's number of CPU cores, GPU names and memory in bytes."""

    cores: int
    gpus: tuple[str, ...]
    memory: float


@dataclass(frozen=True)
class Placement:
    """The number of concurrent clients (None on an external Ray cluster) and a summary line."""

    concurrency: int | None
    description: str


def detect_resources() -> MachineResources:
    """Detect the resources available to this process, respecting container CPU limits."""
    count = torch.cuda.device_count() if any(Path(file).exists() for file in _GPU_DRIVERS) else 0
    return MachineResources(
        cores=joblib.cpu_count(),
        gpus=tuple(torch.cuda.get_device_name(index) for index in range(count)),
        memory=float(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")),
    )


def plan_placement(
    backend: Backend,
    num_clients: int,
    resources: ResourcesConfig,
    machine: MachineResources | None = None,
    *,
    workers: int = 1,
) -> Placement:
    """Determine the number of concurrent clients and their devices.

    The Ray backend uses the per-client ``resources`` and the inline backend uses ``workers``.

    Raises:
        ScenarioError: If a single client requires more resources than the machine has.
    """
    if backend == "remote":
        return Placement(num_clients, "one machine per client")
    if backend == "ray":
        check_resources(resources)
        if resources.address is not None:
            return Placement(None, f"as many clients as fit on the Ray cluster {resources.address}")
    machine = machine or detect_resources()
    if backend == "inline":
        device = f"GPU 0 ({machine.gpus[0]})" if machine.gpus else "the CPU"
        concurrency = min(num_clients, workers)
        schedule = "one client at a time" if concurrency == 1 else f"{concurrency} clients at once"
        return Placement(concurrency, f"{schedule}, on {device}")
    # Flower dispatches messages to its actors from a thread pool of Python's default size.
    flower_threads = min(32, (os.cpu_count() or 1) + 4)
    concurrency = min(num_clients, max_concurrent_clients(resources, machine), flower_threads)
    cores = f"{resources.num_cpus:g} core{'s' if resources.num_cpus > 1 else ''} each"
    device = _describe_devices(resources, machine)
    return Placement(
        concurrency, f"{concurrency} of {num_clients} clients at once, {cores}, {device}"
    )


def max_concurrent_clients(resources: ResourcesConfig, machine: MachineResources) -> int:
    """Return the number of clients that fit on a machine; raise if not even one does."""
    demands = [
        ("num_cpus", resources.num_cpus, machine.cores, "cores"),
        ("num_gpus", resources.num_gpus, len(machine.gpus), "GPUs"),
        ("memory_gb", resources.memory_gb or 0.0, machine.memory / _GB, "GB of memory"),
    ]
    for name, amount, available, unit in demands:
        if amount > available:
            raise ScenarioError(
                f"$key is $value, but this machine has {available:g} {unit}.",
                key=f"run.resources.{name}",
                value=amount,
                hint="Lower it, or set `run.resources.address` to use a Ray cluster.",
            )
    return min(
        math.floor(available / amount + _EPSILON) for _, amount, available, _ in demands if amount
    )


def check_resources(resources: ResourcesConfig) -> None:
    """Raise :class:`ScenarioError` for fractional CPU or GPU counts above 1, which Ray rejects."""
    for name, value in (("num_cpus", resources.num_cpus), ("num_gpus", resources.num_gpus)):
        if value > 1 and value != int(value):
            message = "$key is $value, but Ray requires values above 1 to be whole numbers."
            raise ScenarioError(message, key=f"run.resources.{name}", value=value)


def _describe_devices(resources: ResourcesConfig, machine: MachineResources) -> str:
    if not resources.num_gpus:
        return "on the CPU"
    names = ", ".join(dict.fromkeys(machine.gpus))
    count = len(machine.gpus)
    return f"{resources.num_gpus:g} GPU each, on {count} GPU{'s' if count > 1 else ''} ({names})"
