"""How many clients run at once, and on what."""

from __future__ import annotations

import pytest

from fedkd.engines.placement import MachineResources, Placement, plan_placement
from fedkd.errors import ScenarioError
from fedkd.scenario.config import Backend, ResourcesConfig


def placed(
    machine: MachineResources, backend: Backend = "ray", clients: int = 4, **resources: float
) -> Placement:
    return plan_placement(backend, clients, ResourcesConfig(**resources), machine)


BIG = MachineResources(cores=16, gpus=("A", "A"), memory=64e9)


@pytest.mark.parametrize(
    ("resources", "at_once"),
    [
        ({"num_cpus": 4}, 4),
        ({"num_cpus": 1, "num_gpus": 0.5}, 4),
        ({"num_cpus": 0.1, "num_gpus": 1}, 2),
        ({"num_cpus": 1, "memory_gb": 20}, 3),
        ({"num_cpus": 8}, 2),
    ],
)
def test_clients_at_once_by_the_scarcest_resource(resources, at_once):
    placement = placed(BIG, clients=9, **resources)
    assert placement.concurrency == at_once
    assert f"{at_once} of 9 clients at once" in placement.description


@pytest.mark.parametrize(
    ("resources", "message"),
    [
        ({"num_gpus": 3}, "GPUs here"),
        ({"num_cpus": 17}, "16 cores here"),
        ({"memory_gb": 65}, "64 GB of memory here"),
        ({"num_cpus": 1.5}, r"be whole .*num_cpus = 2"),
        ({"num_gpus": 1.5}, r"be whole .*num_gpus = 2"),
    ],
)
def test_more_than_there_is_is_an_error(resources, message):
    with pytest.raises(ScenarioError, match=message):
        placed(BIG, **resources)


def test_inline_is_one_after_the_other():
    assert placed(BIG, "inline").concurrency == 1
    assert "GPU 0 (A)" in placed(BIG, "inline").description
    assert "CPU" in placed(MachineResources(1, (), 1e9), "inline").description
