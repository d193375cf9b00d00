"""Client concurrency and device placement."""

from __future__ import annotations

import pytest

from fedkd.engines.placement import MachineResources, Placement, plan_placement
from fedkd.errors import ScenarioError
from fedkd.scenario.config import Backend, ResourcesConfig
from tests.errors import raises


def plan(
    machine: MachineResources, backend: Backend = "ray", clients: int = 4, **resources: float
) -> Placement:
    return plan_placement(backend, clients, ResourcesConfig(**resources), machine)


MACHINE = MachineResources(cores=16, gpus=("A100", "H100"), memory=64e9)


@pytest.mark.parametrize(
    ("resources", "concurrency"),
    [
        ({"num_cpus": 4}, 4),
        ({"num_cpus": 1, "num_gpus": 0.5}, 4),
        ({"num_cpus": 0.1, "num_gpus": 1}, 2),
        ({"num_cpus": 1, "memory_gb": 20}, 3),
        ({"num_cpus": 8}, 2),
    ],
)
def test_concurrency_is_limited_by_the_scarcest_resource(resources, concurrency):
    placement = plan(MACHINE, clients=9, **resources)
    assert placement.concurrency == concurrency


@pytest.mark.parametrize(
    ("name", "value"),
    [("num_gpus", 3), ("num_cpus", 17), ("memory_gb", 65), ("num_cpus", 1.5), ("num_gpus", 1.5)],
)
def test_excessive_or_fractional_resource_request_is_rejected(name, value):
    with raises(ScenarioError, key=f"run.resources.{name}", value=value):
        plan(MACHINE, **{name: value})


def test_inline_backend_runs_sequentially_on_first_gpu_or_cpu():
    assert plan(MACHINE, "inline").concurrency == 1
    assert "A100" in plan(MACHINE, "inline").description
    assert "CPU" in plan(MachineResources(1, (), 1e9), "inline").description
