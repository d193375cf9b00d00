"""The limits that cgroups and the CPU affinity set, and Ray's use of them."""

from unittest.mock import Mock

import pytest

from fedkd._utils import resource_limits
from fedkd._utils.resource_limits import cgroup_cpu_quotas, cgroup_memory_limits


def write_cgroups(root, membership, files):
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (contents | {"proc/self/cgroup": membership}).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/", {"memory.max": "max"}, []),
        ("0::/job/step", {"job/memory.max": "500", "job/step/memory.max": "900"}, [900, 500]),
        ("5:cpu:/\n4:memory:/docker/abc", {"memory/memory.limit_in_bytes": "700"}, [700]),
    ],
)
def test_cgroup_limits_include_those_of_ancestors(membership, files, expected, tmp_path):
    write_cgroups(tmp_path, membership, files)
    assert list(cgroup_memory_limits(tmp_path)) == expected


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/job/step", {"job/cpu.max": "150 100", "job/step/cpu.max": "max 100"}, [1.5]),
        (
            "5:cpu,cpuacct:/job\n4:cpuset:/",
            {
                "cpu,cpuacct/cpu.cfs_quota_us": "-1",
                "cpu,cpuacct/cpu.cfs_period_us": "100",
                "cpu,cpuacct/job/cpu.cfs_quota_us": "200",
                "cpu,cpuacct/job/cpu.cfs_period_us": "50",
            },
            [4],
        ),
    ],
)
def test_cpu_quotas_include_those_of_ancestors(membership, files, expected, tmp_path):
    write_cgroups(tmp_path, membership, files)
    assert list(cgroup_cpu_quotas(tmp_path)) == expected


@pytest.mark.parametrize(("available", "quotas", "expected"), [(3, [], 3), (8, [6, 1.5], 2)])
def test_local_ray_instance_gets_only_the_granted_cores(available, quotas, expected, monkeypatch):
    ray = pytest.importorskip("ray")
    ray_cluster = pytest.importorskip("fedkd.app.engines.ray_cluster")
    monkeypatch.setattr("joblib.cpu_count", lambda **_: available)
    monkeypatch.setattr(resource_limits, "cgroup_cpu_quotas", lambda: quotas)
    for name in ("init", "shutdown", "is_initialized"):
        monkeypatch.setattr(ray, name, Mock(return_value=False))
    with ray_cluster.connect("local"):
        assert ray.init.call_args.kwargs["num_cpus"] == expected
