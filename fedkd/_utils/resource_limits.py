"""The memory and CPU cores of this process, which a container or a batch scheduler can limit."""

import math
import os
import re
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from fedkd.errors import ScenarioError

MEMORY_VARIABLE = "FEDKD_MEMORY_GB"


def memory_limit() -> int:
    """Return the least of the RAM, all cgroup limits and ``ulimit -v``, in bytes.

    ``$FEDKD_MEMORY_GB`` replaces them all.

    Raises:
        ScenarioError: If the variable is not a positive number.
    """
    setting = os.environ.get(MEMORY_VARIABLE)
    if not setting:
        limits = [psutil.virtual_memory().total, *cgroup_memory_limits()]
        address_space, _ = resource.getrlimit(resource.RLIMIT_AS)
        if address_space != resource.RLIM_INFINITY:
            limits.append(address_space)
        return int(min(limits))
    with suppress(ValueError):
        if 0 < float(setting) < math.inf:
            return round(float(setting) * 1e9)
    message = "$key is $value, but must be a positive number of gigabytes."
    raise ScenarioError(message, key=MEMORY_VARIABLE, value=setting, hint="Try 16, or unset it.")


def granted_cores(*, only_physical: bool = False) -> int:
    """Return the number of cores that the CPU affinity, all cgroup quotas and Slurm allow."""
    import joblib  # noqa: PLC0415  # slow to import

    # joblib only reads the root's quota. That covers a container, but not a unit of systemd.
    cores: int = joblib.cpu_count(only_physical_cores=only_physical)
    # Not every Slurm binds a job to its cores.
    allocated = _read_count("SLURM_CPUS_PER_TASK") or _read_count("SLURM_CPUS_ON_NODE") or cores
    return min([cores, allocated, *map(math.ceil, cgroup_cpu_quotas())])


def thread_limit() -> int | None:
    """Return ``OMP_NUM_THREADS``, with which users and schedulers limit a program's cores."""
    return _read_count("OMP_NUM_THREADS")


def _read_count(variable: str) -> int | None:
    """Return the positive number that a variable starts with. OpenMP's can be a list."""
    count = re.match(r"[1-9]\d*", os.environ.get(variable, ""))
    return int(count[0]) if count else None


def cgroup_memory_limits(root: Path = Path("/")) -> Iterator[int]:
    """Yield the memory limits in bytes of this process's cgroups and their ancestors."""
    for folder, is_v2 in _cgroups("memory", root):
        with suppress(OSError, ValueError):  # no such file, or "max"
            yield int((folder / ("memory.max" if is_v2 else "memory.limit_in_bytes")).read_text())


def cgroup_cpu_quotas(root: Path = Path("/")) -> Iterator[float]:
    """Yield the CPU quotas in cores of this process's cgroups and their ancestors."""
    for folder, is_v2 in _cgroups("cpu", root):
        names = ["cpu.max"] if is_v2 else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        with suppress(OSError, ValueError):  # no such file, or "max"
            text = " ".join((folder / name).read_text() for name in names)
            quota, period = map(int, text.split())
            if quota > 0:  # Version 1 writes -1 for no quota.
                yield quota / period


def _cgroups(controller: str, root: Path) -> Iterator[tuple[Path, bool]]:
    """Yield the directory of each cgroup that can limit this process, and whether it is of v2."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:  # not Linux
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents):  # A container sees its own group as the root.
            yield root / "sys/fs/cgroup" / controllers / folder, not controllers
