"""The memory that this process may use, which a container or a batch scheduler can limit."""

from __future__ import annotations

import math
import os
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
        limits = [psutil.virtual_memory().total, *cgroup_limits()]
        address_space, _ = resource.getrlimit(resource.RLIMIT_AS)
        if address_space != resource.RLIM_INFINITY:
            limits.append(address_space)
        return int(min(limits))
    with suppress(ValueError):
        if 0 < float(setting) < math.inf:
            return round(float(setting) * 1e9)
    message = "$key is $value, but must be a positive number of gigabytes."
    raise ScenarioError(message, key=MEMORY_VARIABLE, value=setting, hint="Try 16, or unset it.")


def cgroup_limits(root: Path = Path("/")) -> Iterator[int]:
    """Yield the memory limits in bytes of this process's cgroups (v1 or v2) and their ancestors."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:  # not Linux
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        name = "memory.limit_in_bytes" if controllers else "memory.max"
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents):  # A container sees its own group as the root.
            with suppress(OSError, ValueError):  # no such file, or "max"
                yield int((root / "sys/fs/cgroup" / controllers / folder / name).read_text())
