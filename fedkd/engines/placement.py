"""How many clients run at once, and on which devices."""

from __future__ import annotations

import math
import os
from dataclasses import dataclass
from pathlib import Path

import joblib  # type: ignore[import-untyped]
import torch

from fedkd.errors import ScenarioError, expected
from fedkd.scenario.config import Backend, ResourcesConfig

_GB = 1e9
_EPSILON = 1e-9
_GPU_DRIVERS = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")  # Nvidia's, AMD's, that of Windows below


@dataclass(frozen=True)
class MachineResources:
    """What this machine has: cores, GPUs by name, and bytes of memory."""

    cores: int
    gpus: tuple[str, ...]
    memory: float


@dataclass(frozen=True)
class Placement:
    """Where clients run. ``concurrency`` is None where a Ray cluster elsewhere decides."""

    concurrency: int | None
    description: str


def detect_resources() -> MachineResources:
    """Return what this process may use, container limits of cores included."""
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
    """Return where clients run and how many do at once.

    Args:
        backend: the scenario's ``run.backend``.
        num_clients: how many there are.
        resources: what one of them may use (backend 'ray').
        machine: what there is; this machine when absent.
        workers: how many processes they share (backend 'inline').

    Raises:
        ScenarioError: one client asks for more than there is.
    """
    if backend == "remote":
        return Placement(num_clients, "every client on its own machine")
    if backend == "ray":
        check_resources(resources)
        if resources.address is not None:
            where = f"the Ray cluster at {resources.address}"
            return Placement(None, f"as many clients at once as fit on {where}")
    machine = machine or detect_resources()
    if backend == "inline":
        device = f"GPU 0 ({machine.gpus[0]})" if machine.gpus else "the CPU"
        at_once = min(num_clients, workers)
        turns = "one client after the other" if at_once == 1 else f"{at_once} clients at once"
        return Placement(at_once, f"{turns}, on {device}")
    at_once = min(num_clients, max_concurrent_clients(resources, machine), _flower_threads())
    cores = f"{resources.num_cpus:g} core{'s' if resources.num_cpus > 1 else ''} each"
    return Placement(
        at_once, f"{at_once} of {num_clients} clients at once, {cores}, {_on(resources, machine)}"
    )


def max_concurrent_clients(resources: ResourcesConfig, machine: MachineResources) -> int:
    """Return how many clients this machine holds at once; at least one, or an error."""
    demands = [
        ("num_cpus", resources.num_cpus, machine.cores, "cores"),
        ("num_gpus", resources.num_gpus, len(machine.gpus), "GPUs"),
        ("memory_gb", resources.memory_gb or 0.0, machine.memory / _GB, "GB of memory"),
    ]
    for name, amount, available, unit in demands:
        if amount > available:
            raise ScenarioError(
                expected(
                    f"run.resources.{name}",
                    amount,
                    f"be at most the {available:g} {unit} here",
                    f"{name} = {available:g}, or the address of a Ray cluster",
                )
            )
    return min(
        math.floor(available / amount + _EPSILON) for _, amount, available, _ in demands if amount
    )


def check_resources(resources: ResourcesConfig) -> None:
    """Raise :class:`ScenarioError` for an amount that Ray cannot give to one client."""
    for name, value in (("num_cpus", resources.num_cpus), ("num_gpus", resources.num_gpus)):
        if value > 1 and value != int(value):
            raise ScenarioError(
                expected(
                    f"run.resources.{name}",
                    value,
                    "be whole where it is above 1",
                    f"{name} = {math.ceil(value)}",
                )
            )


def _on(resources: ResourcesConfig, machine: MachineResources) -> str:
    if not resources.num_gpus:
        return "on the CPU"
    names = ", ".join(dict.fromkeys(machine.gpus))
    count = len(machine.gpus)
    return f"{resources.num_gpus:g} GPU each, on {count} GPU{'s' if count > 1 else ''} ({names})"


def _flower_threads() -> int:
    # Flower hands messages to its actors from a thread pool of Python's default size.
    return min(32, (os.cpu_count() or 1) + 4)
